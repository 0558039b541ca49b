//! Stores events without writing a row.
//!
//! `append` takes a declared aggregate, never a name. Renames, the schema lock and the check for duplicate events
//! therefore also cover events without an entity. It runs as a save whose row the caller may already have written.

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use sea_orm::{EntityTrait, PrimaryKeyTrait, sea_query::ValueTuple};
use tracing::Instrument as _;

use super::{
    ConnectionKind, OutboxTransaction,
    erase::{EraseRequest, Erasure, erase_aggregate},
    error::SaveError,
    key,
    outgoing::{StoredEvent, append_events, build_events, check_may_append},
    pending::{PendingEvent, PendingTimer},
    placeholder::Placeholders,
    root::Aggregate,
    save::SaveFuture,
    save_transaction::{self, EventIds, SaveFailure},
    timers,
};
use crate::{
    db::ConnectionRef,
    event::{AggregateDescriptor, DomainEvent, EventOf},
    store::outbox::{append::NewEvent, timers::Timer},
    telemetry::span,
};

/// Stores an aggregate's events without loading or saving a root. Implemented by [`aggregate`](macro@crate::aggregate).
///
/// Use it next to `update_many` or existing `ActiveModel` code, in the transaction of [`transact`](crate::transact()) or
/// of a handler. For events that have no entity, declare a unit struct with a `key`:
///
/// ```
/// use outbox_runtime::prelude::*;
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "login.failed", version = 1)]
/// pub struct LoginFailed {}
///
/// #[aggregate(name = "login", key = String, events(LoginFailed))]
/// pub struct Login;
///
/// async fn record_failure(tx: &Tx, user: String) -> anyhow::Result<()> {
///     Login::append(tx, user, LoginFailed {}).await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
pub trait Append: Sized {
    /// The entity's primary key, or the type given as `key`.
    type Key: Into<ValueTuple>;
    #[doc(hidden)]
    const __NAME: &'static str;
    #[doc(hidden)]
    const __SEQUENCE_NAME: &'static str;

    /// Stores `event` in `tx` as the next event of the aggregate `id`, in the same sequence that `save` uses.
    ///
    /// The row is not read, locked or changed, and need not exist. If the transaction also writes it, do that first, so
    /// that locks are taken in the same order as by `save`. In a shared sequence, append first instead. `id` must match
    /// the stored key exactly, including its case.
    ///
    /// To set headers, wrap the call in [`with_headers`](crate::with_headers).
    ///
    /// # Errors
    ///
    /// Returns a [`SaveError`] if the key or event is invalid, or a statement fails. A [`Tx`](crate::Tx) then refuses
    /// to commit. Roll back a `DatabaseTransaction`, or its other writes may commit without the event.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future after it has been polled has the same effect on the transaction as an error.
    fn append<C: OutboxTransaction, E: EventOf<Self>>(
        tx: &C,
        id: Self::Key,
        event: E,
    ) -> BoxFuture<'_, Result<StoredEvent, SaveError>> {
        store_one(tx.connection_kind(), Self::__NAME, Self::__SEQUENCE_NAME, Appended::new(id.into(), event))
    }

    /// Appends pairs of an ID and an event as one atomic batch, and returns the results in the same order.
    ///
    /// The number of statements does not depend on the number of events. An ID can occur more than once.
    ///
    /// # Errors
    ///
    /// Fails like [`append`](Self::append).
    fn append_all<C: OutboxTransaction, K: Into<Self::Key>, E: EventOf<Self>>(
        tx: &C,
        events: impl IntoIterator<Item = (K, E)>,
    ) -> BoxFuture<'_, Result<Vec<StoredEvent>, SaveError>> {
        // A future that captured the iterator would often not be provably `Send`.
        let mut appended = Vec::new();
        for (id, event) in events {
            let id: Self::Key = id.into();
            appended.push(Appended::new(id.into(), event));
        }
        store(tx.connection_kind(), Self::__NAME, Self::__SEQUENCE_NAME, appended)
    }

    /// Schedules `event` to be appended to the aggregate `id` at `due_at`, by the database clock. Replaces the
    /// aggregate's timer of that `name`, which has 1 to 128 characters.
    ///
    /// Like [`append`](Self::append), this locks the sequence and does not touch the aggregate's row.
    ///
    /// A time in the past fires at once. The event gets its ID, time and sequence number when it fires. It keeps the
    /// version with which it was scheduled, and consumers upcast it as usual.
    ///
    /// # Errors
    ///
    /// Fails like [`append`](Self::append), with the same effect on the transaction. So does dropping the future.
    #[doc(alias("schedule", "delayed message"))]
    fn schedule_timer_for<'t, C: OutboxTransaction, E: EventOf<Self>>(
        tx: &'t C,
        id: Self::Key,
        name: &str,
        due_at: DateTime<Utc>,
        event: E,
    ) -> BoxFuture<'t, Result<(), SaveError>> {
        let aggregate = Self::__NAME;
        let sequence_name = Self::__SEQUENCE_NAME;
        let id: ValueTuple = id.into();
        let name = name.to_owned();
        // The event takes its headers from the scope in which the future runs.
        Box::pin(async move {
            let timer = PendingTimer::scheduled(&name, due_at, &event);
            timers::change(tx.connection_kind(), aggregate, sequence_name, id, timer).await.map(drop)
        })
    }

    /// Cancels the timer `name` of the aggregate `id`. Returns `false` if it has already fired or never existed.
    ///
    /// # Errors
    ///
    /// Fails like [`schedule_timer_for`](Self::schedule_timer_for).
    #[doc(alias = "unschedule")]
    fn cancel_timer_for<'t, C: OutboxTransaction>(
        tx: &'t C,
        id: Self::Key,
        name: &str,
    ) -> BoxFuture<'t, Result<bool, SaveError>> {
        let timer = PendingTimer::cancelled(name);
        timers::change(tx.connection_kind(), Self::__NAME, Self::__SEQUENCE_NAME, id.into(), timer)
    }

    /// Returns the saved timers of the aggregate `id`, earliest first, without locking them.
    ///
    /// # Errors
    ///
    /// Returns a [`SaveError`] if the key is invalid, the tenant scope is wrong or the query fails.
    fn timers_for<C: OutboxTransaction>(tx: &C, id: Self::Key) -> BoxFuture<'_, Result<Vec<Timer>, SaveError>> {
        timers::list(tx.connection_kind(), Self::__NAME, Self::__SEQUENCE_NAME, id.into())
    }

    /// Permanently clears the fields in `#[event(redact(…))]` from all stored events of the aggregate `id`, adds an
    /// audit entry and appends [`Erased`](crate::event::Erased), which makes consumers clear their copies.
    ///
    /// Each field becomes the first of these values with which the event still decodes: null, an empty value or zero,
    /// or the `Default` of a redacted field's type. If there is none, each part of the field is cleared in that way.
    /// In an event with a `redact` list, keys that its struct does not declare become null, and so do all values of a
    /// payload that does not decode.
    /// Custom headers are removed, and error messages and the reasons of repairs become `[erased]`. The same applies
    /// to timers, which still fire, to replacement payloads and to the queues of the database transport.
    /// An event whose payload changes is [marked](crate::Envelope::is_erased). An ID that the outbox has never seen is
    /// not an error; check [`Erasure::is_known`]. It still gets the `Erased` event, because an index or a consumer
    /// may have copied a row that had no events.
    ///
    /// Like [`append`](Self::append), this locks the sequence and does not change the aggregate's row. In a shared
    /// sequence, it scans that sequence and appends an event for the aggregate's `name` and for each `formerly`.
    /// On PostgreSQL, it also takes an advisory lock, so erase at most a few thousand aggregates per transaction.
    ///
    /// This also clears the values of each [`Changed`](super::Changed), including those that the same transaction stores
    /// later. An aggregate with `changes(…)` therefore needs a [`Tx`](crate::Tx), and refuses a `DatabaseTransaction`.
    ///
    /// Erase at `READ COMMITTED`. A higher level fails with [`SaveError::Refused`] on PostgreSQL. On MySQL, it
    /// takes gap locks, so relays wait for the transaction before they hold or skip an event.
    ///
    /// For a tenant's aggregate, call this inside [`with_tenant`](crate::aggregate::with_tenant). With
    /// `tenant = false`, this also erases the sequences that the ID had under tenants before that declaration, and
    /// appends the event to each. It scans the index of the type's sequences to find them. If the aggregate has
    /// [moved](crate::admin::copy_sequence), erase it in each outbox that has held it; only the current one appends
    /// the event. Erasing it in any other outbox prevents a later move there.
    ///
    /// # Errors
    ///
    /// Returns [`SaveError::Refused`] if an event has a type or version that this program does not declare, if no
    /// erased value decodes, if the aggregate is declared with `tenant` and the ID has unerased events from before
    /// that, or if it has no such declaration and the ID has events of a tenant. Nothing is then erased. Otherwise
    /// fails like [`append`](Self::append). An error or a cancellation has the same effect on the transaction as there.
    #[doc(alias("GDPR", "forget", "anonymize"))]
    fn erase<C: OutboxTransaction>(tx: &C, id: Self::Key) -> BoxFuture<'_, Result<Erasure, SaveError>> {
        let id: ValueTuple = id.into();
        let request = EraseRequest {
            aggregate: Self::__NAME,
            sequence_name: Self::__SEQUENCE_NAME,
            starts_sequence: true,
            aggregate_id: key::encode(Self::__NAME, id),
            audit: ["application".to_owned(), "erased".to_owned()],
            is_partial: false,
        };
        erase_aggregate(tx.connection_kind(), request)
    }
}

impl<A: Aggregate> Append for A {
    type Key = <<A::Entity as EntityTrait>::PrimaryKey as PrimaryKeyTrait>::ValueType;
    const __NAME: &'static str = A::NAME;
    const __SEQUENCE_NAME: &'static str = A::SEQUENCE_NAME;
}

/// An event of any type, and the key of its aggregate.
pub(crate) struct Appended {
    id: ValueTuple,
    /// Called by the future, because an event takes its headers from the scope in which that runs.
    emit: Box<dyn FnOnce() -> PendingEvent + Send>,
}

impl Appended {
    pub(crate) fn new(id: ValueTuple, event: impl DomainEvent) -> Self {
        Self { id, emit: Box::new(move || PendingEvent::ready(&event)) }
    }
}

fn store_one<'t>(
    tx: ConnectionKind<'t>,
    aggregate: &'static str,
    sequence_name: &'static str,
    event: Appended,
) -> SaveFuture<'t, StoredEvent> {
    let stored = store(tx, aggregate, sequence_name, vec![event]);
    Box::pin(async move {
        stored.await?.pop().ok_or(SaveError::Db { aggregate, source: sea_orm::DbErr::RecordNotInserted })
    })
}

fn store<'t>(
    tx: ConnectionKind<'t>,
    aggregate: &'static str,
    sequence_name: &'static str,
    events: Vec<Appended>,
) -> SaveFuture<'t, Vec<StoredEvent>> {
    Box::pin(async move {
        if events.is_empty() {
            return Ok(Vec::new());
        }
        let span = span::save(aggregate, events.len());
        let events = build_appended(aggregate, sequence_name, events).and_then(|events| {
            check_may_append(tx, aggregate)?;
            #[cfg(feature = "testing")]
            for event in &events {
                super::missing_events::cover(tx, aggregate, &event.aggregate_id);
            }
            Ok(events)
        });
        let ids = EventIds::appended(events.as_deref().unwrap_or_default());
        let work = async move |tx: ConnectionRef<'_>| -> Result<Vec<StoredEvent>, SaveFailure> {
            // The caller may already have written the rows, so invalid input must fail the transaction.
            let events = events?;
            append_events(aggregate, tx, &events).await
        };
        let (stored, _) = save_transaction::run(aggregate, tx, ids, work).instrument(span).await?;
        Ok(stored)
    })
}

pub(crate) fn build_appended(
    aggregate: &'static str,
    sequence_name: &'static str,
    events: Vec<Appended>,
) -> Result<Vec<NewEvent>, SaveError> {
    let mut declared = AggregateDescriptor::all();
    if let Some(other) = declared.find(|other| other.name == aggregate && other.sequence_name != sequence_name) {
        return Err(SaveError::Refused(format!(
            "cannot append to aggregate `{aggregate}`: `{other}` has the same `name`; give both the same `formerly`",
            other = other.rust_path
        )));
    }
    let mut built = Vec::with_capacity(events.len());
    for Appended { id, emit } in events {
        if id.iter().any(|part| Placeholders::default().is_in_column(part)) {
            return Err(SaveError::placeholder(aggregate, "the key"));
        }
        let pending = emit();
        pending.check(aggregate, &Placeholders::default())?;
        built.extend(build_events(aggregate, sequence_name, &[pending], &key::encode(aggregate, id)?)?);
    }
    Ok(built)
}
