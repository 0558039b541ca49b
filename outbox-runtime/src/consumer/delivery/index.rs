//! The application's side of a read model outside the database.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::atomic::{AtomicBool, AtomicUsize, Ordering},
    time::Duration,
};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    consumer::base::{
        delivery::Delivery,
        error::{HandlerError, into_boxed, is_marked, is_permanent, safe, unavailable},
        types::Failure,
    },
    event::{BoxError, EventSet, is_erasure},
};

/// The delays before a failed call is repeated, if giving up would waste the attempt's earlier calls.
const RETRY_DELAYS: [Duration; 3] = [Duration::from_millis(100), Duration::from_secs(1), Duration::from_secs(5)];
const MAX_LISTED_IDS: usize = 20;

/// A read model outside the database, such as a search index or a cache. Pass it to
/// [`ServiceBuilder::index`](crate::ServiceBuilder::index).
///
/// Events only identify the documents that are out of date. For each batch of events, the projection takes a new
/// version, [loads](Self::load) those documents from the current rows, and [sends](Self::send) them. The result
/// therefore does not depend on the order of events, and an old event cannot restore old data.
///
/// No transaction is open during any method. Each can be repeated, or cancelled at any `await`, and must not write to
/// the projection's database. Errors are logged and stored with an event, so they must not quote personal data.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// use anyhow::Result;
/// use outbox_runtime::{consumer::{ExternalIndex, IndexWrite}, prelude::*};
/// use sea_orm::{ColumnTrait as _, DatabaseConnection, EntityTrait as _, QueryFilter as _};
/// # async fn set_if_newer(_: Vec<IndexWrite<i64, i64>>) -> Result<()> { Ok(()) }
///
/// struct TotalsCache;
///
/// impl ExternalIndex for TotalsCache {
///     type Event = OrderEvent;
///     type Id = i64;
///     type Document = i64;
///
///     async fn affected(&self, _: OrderEvent, delivery: &Delivery, _: &DatabaseConnection) -> Result<Vec<i64>> {
///         Ok(vec![delivery.aggregate_key()?])
///     }
///
///     async fn erased(&self, delivery: &Delivery, _: &DatabaseConnection) -> Result<Vec<i64>> {
///         Ok(if delivery.aggregate_type() == "order" { vec![delivery.aggregate_key()?] } else { vec![] })
///     }
///
///     async fn load(&self, ids: &[i64], db: &DatabaseConnection) -> Result<Vec<(i64, i64)>> {
///         let orders = order::Entity::find().filter(order::Column::Id.is_in(ids.to_vec())).all(db).await?;
///         Ok(orders.into_iter().map(|order| (order.id, order.total_cents)).collect())
///     }
///
///     async fn send(&self, writes: Vec<IndexWrite<i64, i64>>) -> Result<()> {
///         set_if_newer(writes).await
///     }
/// }
/// # fn main() {}
/// ```
#[doc(alias("search", "cache", "Elasticsearch"))]
pub trait ExternalIndex: Send + Sync + 'static {
    /// The events that can change a document. The set must not list [`Erased`](crate::event::Erased).
    type Event: EventSet + Send + 'static;
    /// Identifies a document. Include the tenant if several tenants can have the same key.
    type Id: Clone + Debug + Ord + Send + Sync;
    /// The content of a document.
    type Document: Send;

    /// Returns the IDs of the documents that the event creates, changes or deletes. Additional IDs are harmless.
    ///
    /// # Errors
    ///
    /// An error is treated like that of a handler.
    fn affected(
        &self,
        event: Self::Event,
        delivery: &Delivery,
        db: &DatabaseConnection,
    ) -> impl Future<Output = Result<Vec<Self::Id>, HandlerError>> + Send;

    /// Returns the IDs of the documents that contain data of the erased aggregate, which `delivery` names.
    ///
    /// This is called for every [aggregate type](Delivery::aggregate_type). The documents are loaded again like any
    /// others, so clear or delete their rows no later than in the transaction of the erasure.
    ///
    /// # Errors
    ///
    /// An error is treated like that of a handler.
    fn erased(
        &self,
        delivery: &Delivery,
        db: &DatabaseConnection,
    ) -> impl Future<Output = Result<Vec<Self::Id>, HandlerError>> + Send;

    /// Builds the documents from the current rows, in any order. **A document that is not returned is deleted.**
    ///
    /// `ids` is never empty. Read from `db` or another primary, because a replica or cache may lack the event's change.
    ///
    /// # Errors
    ///
    /// An error is treated like that of a handler. So is a result that repeats an ID, or has one that is not in `ids`.
    #[allow(clippy::type_complexity, reason = "an alias would hide what to return")]
    fn load(
        &self,
        ids: &[Self::Id],
        db: &DatabaseConnection,
    ) -> impl Future<Output = Result<Vec<(Self::Id, Self::Document)>, HandlerError>> + Send;

    /// Applies each write whose [version](IndexWrite::version) is higher than the stored one, and ignores the others.
    /// Returns once the writes are durable. They need not be atomic together.
    ///
    /// There are between 1 and [`batch_size`](crate::consumer::ConsumerBuilder::batch_size) writes, with distinct IDs.
    ///
    /// # Errors
    ///
    /// Every error counts as [`unavailable`], unless it is [`permanent`](crate::consumer::permanent). After a permanent
    /// error, smaller calls find the rejected documents. Their event is quarantined once its other documents are
    /// written. If it is an erasure, the rejected documents are deleted first.
    fn send(
        &self,
        writes: Vec<IndexWrite<Self::Id, Self::Document>>,
    ) -> impl Future<Output = Result<(), HandlerError>> + Send;
}

/// An upsert or delete for [`ExternalIndex::send`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndexWrite<Id, Document> {
    /// The document's ID.
    pub id: Id,
    /// The index must compare and store this atomically with the write, and **keep it after a delete**. Otherwise a
    /// delayed call can restore an old or erased document.
    ///
    /// It increases with each attempt, and is at least the database's Unix time in microseconds.
    pub version: i64,
    /// The whole document, or `None` to delete it.
    pub document: Option<Document>,
}

/// Limits each call of an [`ExternalIndex`]. One event can need any number of them.
pub(crate) struct Calls {
    max_writes: usize,
    /// The current limit, which is below `max_writes` after a timeout.
    size: AtomicUsize,
    timeout: Duration,
    has_progressed: AtomicBool,
}

impl Calls {
    pub(crate) fn new(max_writes: usize, timeout: Duration) -> Self {
        Self { max_writes, size: AtomicUsize::new(max_writes), timeout, has_progressed: AtomicBool::new(false) }
    }

    /// Returns whether a call has started or ended since the last check.
    pub(crate) fn take_progress(&self) -> bool {
        self.has_progressed.swap(false, Ordering::Relaxed)
    }

    fn size(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }

    /// Adjusts the limit after loading and sending `writes` documents.
    fn resize(&self, writes: usize, elapsed: Duration, has_succeeded: bool) {
        if has_succeeded {
            // Even a slow call raises the limit, because its duration may not depend on its size.
            let growth = if elapsed < self.timeout / 2 { writes } else { writes.div_ceil(16) };
            self.size.fetch_max((writes + growth).min(self.max_writes), Ordering::Relaxed);
        } else if elapsed >= self.timeout && writes > 1 {
            self.size.store(writes / 2, Ordering::Relaxed);
        }
    }

    async fn run<T>(&self, method: &str, call: BoxFuture<'_, Result<T, HandlerError>>) -> Result<T, HandlerError> {
        let limit = self.timeout;
        self.has_progressed.store(true, Ordering::Relaxed);
        let result = timeout(limit, call).await;
        self.has_progressed.store(true, Ordering::Relaxed);
        result.map_err(|_| {
            unavailable(safe(format!("`ExternalIndex::{method}` took longer than `handler_timeout` ({limit:?})")))
        })?
    }
}

/// Hides the types of an [`ExternalIndex`].
pub(crate) trait Refresh: Send + Sync {
    /// Loads and sends each document of the deliveries once.
    fn refresh<'a>(
        &'a self,
        deliveries: &'a [Delivery],
        version: i64,
        calls: &'a Calls,
        db: &'a DatabaseConnection,
    ) -> BoxFuture<'a, Result<(), Failure>>;
}

impl<I: ExternalIndex> Refresh for I {
    fn refresh<'a>(
        &'a self,
        deliveries: &'a [Delivery],
        version: i64,
        calls: &'a Calls,
        db: &'a DatabaseConnection,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let mut stale = BTreeSet::<I::Id>::new();
            for delivery in deliveries {
                if is_erasure(delivery.envelope()) {
                    let ids = calls.run::<Vec<I::Id>>("erased", Box::pin(self.erased(delivery, db))).await;
                    stale.extend(ids.map_err(Failure::from_handler)?);
                    continue;
                }
                // The transaction that records the event decodes it again, and parks it if that fails.
                let parts = I::Event::decode(delivery.envelope()).unwrap_or_default();
                for part in parts {
                    let ids = calls.run::<Vec<I::Id>>("affected", Box::pin(self.affected(part, delivery, db))).await;
                    stale.extend(ids.map_err(Failure::from_handler)?);
                }
            }
            let ids: Vec<I::Id> = stale.into_iter().collect();
            // A failed batch is divided by event first.
            let writer = Writer { index: self, version, calls, db, isolates_rejections: deliveries.len() == 1 };
            let (rejected, error) = writer.write_all(&ids, Content::Current).await?;
            let Some(source) = error else { return Ok(()) };
            let mut outcome = "";
            if deliveries.iter().any(|delivery| is_erasure(delivery.envelope())) {
                let (kept, _) = writer.write_all(&rejected, Content::Deleted).await?;
                outcome = if kept.is_empty() { " and deleted instead" } else { " and may still contain erased data" };
            }
            let listed: Vec<_> = rejected.iter().take(MAX_LISTED_IDS).collect();
            let summary =
                format!("{} of {} documents rejected{outcome}, starting with {listed:?}", rejected.len(), ids.len());
            Err(Failure::Handler(Box::new(RejectedDocuments { summary, source })))
        })
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{summary}")]
struct RejectedDocuments {
    summary: String,
    source: BoxError,
}

#[derive(Clone, Copy)]
enum Content {
    Current,
    Deleted,
}

/// The IDs of the rejected documents, and the error of the first.
type Rejections<Id> = (Vec<Id>, Option<BoxError>);

/// Writes the documents of one attempt.
struct Writer<'a, I> {
    index: &'a I,
    version: i64,
    calls: &'a Calls,
    db: &'a DatabaseConnection,
    /// Whether a permanent error splits its call instead of ending the attempt.
    isolates_rejections: bool,
}

impl<I: ExternalIndex> Writer<'_, I> {
    fn write_all<'a>(
        &'a self,
        ids: &'a [I::Id],
        content: Content,
    ) -> BoxFuture<'a, Result<Rejections<I::Id>, Failure>> {
        Box::pin(async move {
            let mut rejected = Vec::new();
            let mut first_error = None;
            let mut delays: &[Duration] = &[];
            let mut remaining = vec![ids];
            while let Some(part) = remaining.pop() {
                if part.is_empty() {
                    continue;
                }
                let (ids, later) = part.split_at(part.len().min(self.calls.size()));
                let started_at = Instant::now();
                let result = self.write(ids, content).await;
                self.calls.resize(ids.len(), started_at.elapsed(), result.is_ok());
                match result {
                    Ok(()) => remaining.push(later),
                    Err(Failure::Handler(error)) if self.isolates_rejections && is_permanent(&*error) => {
                        remaining.push(later);
                        if let [id] = ids {
                            rejected.push(id.clone());
                            first_error = first_error.or(Some(error));
                        } else {
                            let (first, second) = ids.split_at(ids.len() / 2);
                            remaining.extend([second, first]);
                        }
                    }
                    Err(failure) => {
                        let requested = failure.outage_delay().filter(|delay| *delay <= self.calls.timeout);
                        let Some((requested, (delay, rest))) = requested.zip(delays.split_first()) else {
                            return Err(failure);
                        };
                        delays = rest;
                        remaining.push(part);
                        sleep(requested.max(*delay)).await;
                        continue;
                    }
                }
                delays = &RETRY_DELAYS;
            }
            Ok((rejected, first_error))
        })
    }

    fn write<'a>(&'a self, ids: &'a [I::Id], content: Content) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let documents = match content {
                Content::Current => {
                    self.calls.run::<Vec<(I::Id, I::Document)>>("load", Box::pin(self.index.load(ids, self.db))).await
                }
                Content::Deleted => Ok(Vec::new()),
            };
            let writes = into_writes(ids.to_vec(), documents.map_err(Failure::from_handler)?, self.version)?;
            self.calls.run::<()>("send", Box::pin(self.index.send(writes))).await.map_err(send_failure)
        })
    }
}

fn into_writes<Id: Ord, D>(
    ids: Vec<Id>,
    documents: Vec<(Id, D)>,
    version: i64,
) -> Result<Vec<IndexWrite<Id, D>>, Failure> {
    let loaded = documents.len();
    let mut documents: BTreeMap<_, _> = documents.into_iter().collect();
    let writes: Vec<_> =
        ids.into_iter().map(|id| IndexWrite { document: documents.remove(&id), id, version }).collect();
    // An ID that `load` spells differently would otherwise delete its document.
    if writes.iter().filter(|write| write.document.is_some()).count() < loaded {
        let problem = "`ExternalIndex::load` returned a repeated or unrequested ID; return each given ID at most once";
        return Err(Failure::Handler(problem.into()));
    }
    Ok(writes)
}

fn send_failure(error: HandlerError) -> Failure {
    let error = into_boxed(error);
    if is_marked(&*error) { Failure::Handler(error) } else { Failure::from_handler(unavailable(error)) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::base::error::{permanent, unavailable_for};

    #[test]
    fn call_size_halves_after_a_timeout_and_recovers() {
        let calls = Calls::new(256, Duration::from_secs(30));
        for (writes, seconds, has_succeeded, expected) in [
            (256, 29, true, 256),
            (256, 1, false, 256),
            (1, 30, false, 256),
            (256, 30, false, 128),
            (1, 1, true, 128),
            (128, 20, true, 136),
            (136, 2, true, 256),
        ] {
            calls.resize(writes, Duration::from_secs(seconds), has_succeeded);
            assert_eq!(calls.size(), expected, "{writes} writes in {seconds} s");
        }
    }

    #[test]
    fn missing_document_is_deleted_and_unexpected_one_fails() {
        let write = |id, document| IndexWrite { id, version: 7, document };
        assert_eq!(into_writes(vec![1, 2], vec![(2, 'b')], 7).ok(), Some(vec![write(1, None), write(2, Some('b'))]));
        assert!(into_writes(vec![1, 2], vec![(3, 'c')], 7).is_err());
        assert!(into_writes(vec![1, 2], vec![(1, 'a'), (1, 'b')], 7).is_err());
    }

    #[test]
    fn failed_call_is_an_outage_unless_it_is_permanent() {
        let delay = Duration::from_secs(7);
        assert_eq!(send_failure(HandlerError::msg("reset")).outage_delay(), Some(Duration::ZERO));
        assert_eq!(send_failure(unavailable_for(delay, "busy")).outage_delay(), Some(delay));
        assert!(send_failure(permanent("too large")).is_permanent());
    }
}
