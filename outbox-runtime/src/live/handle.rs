//! The handle that creates streams.

use std::sync::Arc;

use sea_orm::sea_query::ValueTuple;

use super::{
    hub::{Hub, Status},
    inlet::Inlet,
    stream::{Decoded, LiveStream},
    topic::Topic,
    watcher::Watcher,
};
use crate::{
    aggregate::{Append, key},
    event::{
        Envelope, EventSet,
        changes::{CHANGED_EVENT, check_named},
        is_shared_sequence, names_of,
    },
    telemetry::chain,
};

/// Creates streams of the events that any process commits. Cheap to clone.
///
/// Only one replica of a consumer handles each event, but the streams of every replica see it. Pass the handle to
/// [`ServiceBuilder::live`](crate::ServiceBuilder::live) in each of them. Streams store nothing, and never delay a
/// consumer or cleanup. They share the queries of the database transport, so their number does not affect the database.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// use outbox_runtime::prelude::*;
///
/// async fn follow(db: sea_orm::DatabaseConnection) -> anyhow::Result<()> {
///     let live = Live::new();
///     let service = Service::builder(db).live(&live).start().await?;
///     let mut changes = live.watch::<OrderEvent>();
///     while let Some(item) = changes.next().await {
///         match item {
///             Watched::Event(_, delivery) => println!("order {} has changed", delivery.aggregate_id()),
///             Watched::Resync => println!("any order may have changed"),
///             Watched::Interrupted => println!("changes are not reported at present"),
///         }
///     }
///     Ok(service.stop().await?)
/// }
/// # fn main() {}
/// ```
///
/// A stream yields [`Resync`](super::Watched::Resync) in place of the events that it cannot deliver:
///
/// - It has not been read while about 16 MiB of events were queued, or the process is 8,192 events behind the feed.
/// - One of its events does not decode. The first failure of each type and version is logged as a warning.
/// - An event exceeds 1 MiB.
/// - One of its aggregates was erased.
/// - The database was unavailable, has lost transactions, or has deleted events that the process had not read.
///
/// A handle belongs to one service at a time. Its streams are interrupted when that service stops, and resume with the
/// next one.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("Live {{ .. }}")]
#[doc(alias("broadcast", "pub/sub", "cache invalidation"))]
pub struct Live(Arc<CloseOnDrop>);

#[derive(Default)]
struct CloseOnDrop(Arc<Hub>);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.with(|queues| queues.restart(Status::Closed));
    }
}

impl Live {
    /// Creates a handle without a service. Performs no I/O.
    pub fn new() -> Self {
        Self::default()
    }

    fn hub(&self) -> &Arc<Hub> {
        &self.0.0
    }

    /// Returns a stream of the events in `E` that belong to the [current tenant](crate::aggregate::with_tenant).
    /// Outside a tenant's scope, it has the events without a tenant.
    ///
    /// If the declarations of the aggregates exclude an event of `E` from that scope, this logs an error, and the
    /// stream stays [interrupted](super::Watched::Interrupted).
    pub fn watch<E: EventSet + 'static>(&self) -> LiveStream<E> {
        let mut event_types = Vec::new();
        E::event_types(&mut event_types);
        LiveStream::new(Watcher::new(self.hub(), Topic::of_tenant(&event_types)), decode)
    }

    /// Returns a stream of the events in `E`, with any tenant or none. Use it for a cache that all tenants share.
    /// Include the event's `TENANT_HEADER` in the keys of that cache.
    pub fn watch_all_tenants<E: EventSet + 'static>(&self) -> LiveStream<E> {
        LiveStream::new(Watcher::new(self.hub(), Ok(Topic::All)), decode)
    }

    /// Ends all streams, including later ones. Dropping the last clone of the handle does the same.
    ///
    /// Call this in the shutdown signal of an HTTP server, which would otherwise wait for its streams forever.
    pub fn close(&self) {
        self.hub().with(|queues| queues.restart(Status::Closed));
    }

    /// Returns `None` while another service uses the handle.
    pub(crate) fn connect(&self) -> Option<Inlet> {
        Inlet::open(self.hub())
    }
}

fn decode<E: EventSet>(event: Arc<Envelope>) -> Decoded<E> {
    check_named(&event, E::event_types)?;
    Ok((E::decode(&event)?, event))
}

/// Watches one aggregate, as in `Order::watch(&live, id)`. Implemented for every [`aggregate`](macro@crate::aggregate).
pub trait Watch: Append {
    /// Returns a stream of all events of the aggregate `id`, which need not exist yet. A tenant's aggregate is that of
    /// the [current tenant](crate::aggregate::with_tenant).
    ///
    /// The events are not decoded, so the stream also has the types and versions of a newer release. Use
    /// [`EventSet::decode`] to read one. An event of the type `outbox.changed` has an empty payload.
    ///
    /// If `id` cannot be stored, or the tenant's scope contradicts the aggregate's declaration, this logs an error, and
    /// the stream stays [interrupted](super::Watched::Interrupted).
    fn watch(live: &Live, id: Self::Key) -> LiveStream<Envelope> {
        watch_aggregate(live, Self::__NAME, Self::__SEQUENCE_NAME, id.into())
    }
}

impl<A: Append> Watch for A {}

fn watch_aggregate(
    live: &Live,
    aggregate: &'static str,
    sequence_name: &'static str,
    id: ValueTuple,
) -> LiveStream<Envelope> {
    let id = key::encode(aggregate, id).map_err(|error| chain(&error));
    let topic = id.and_then(|id| Topic::of_aggregate(aggregate, sequence_name, id));
    let names = is_shared_sequence(sequence_name).then(|| names_of(aggregate, sequence_name));
    LiveStream::new(Watcher::new(live.hub(), topic), move |mut event| {
        if names.as_ref().is_some_and(|names| names.iter().all(|name| *name != event.context.aggregate_type)) {
            return Ok((Vec::new(), event));
        }
        // Only a reader that names this type gets the values of columns.
        if event.event_type == CHANGED_EVENT {
            Arc::make_mut(&mut event).payload = serde_json::json!({});
        }
        Ok((vec![Envelope::clone(&event)], event))
    })
}
