//! Saves and deletes roots together with their pending events.

use std::{collections::HashSet, ops::Deref};

use futures_util::future::BoxFuture;
use sea_orm::{ActiveModelTrait as _, ConnectionTrait as _, ModelTrait as _};
use sha2::{Digest as _, Sha256};
use tracing::Instrument as _;
use uuid::Uuid;

use super::{
    change::{Change, Operation},
    connection::{OutboxConnection, as_tx, sealed::ConnectionKind},
    error::SaveError,
    key, locks,
    pending::{PendingEvent, PendingTimer},
    root::{Aggregate, Loaded, RootState, refresh},
    save_transaction::{self, EventIds, SaveFailure},
};
use crate::{
    db::{ChildKeys, ConnectionRef, Tx, check_not_nested},
    event::{MAX_AGGREGATE_ID, with_tenant_prefix},
    store::outbox::{
        append::{NewEvent, append, is_duplicate_event, lock_shared_sequence},
        timers::{self, NewTimer, Owner, TimerChange},
    },
    telemetry::{propagation, span},
};

const MAX_TIMER_NAME: usize = 128;

/// The ID and sequence number of a saved event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredEvent {
    /// The ID assigned by `emit` or `append`.
    pub event_id: Uuid,
    /// The event's position within its aggregate or shared sequence, starting at 1.
    pub aggregate_sequence: i64,
}

/// The result of a save or delete. Dereferences to the saved model.
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # use outbox_runtime::aggregate::Saved;
/// # async fn run(db: &sea_orm::DatabaseConnection) -> Result<(), outbox_runtime::aggregate::SaveError> {
/// let saved: Saved<order::Model> = Order::place(4_200).save(db).await?;
/// assert_eq!(saved.total_cents, 4_200);
/// # Ok(()) }
/// # fn main() {}
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Saved<M, T = ()> {
    /// The row as returned by the database, including generated keys and defaults. For `modify`, this is the root.
    /// For `delete`, it is `()`.
    pub model: M,
    /// The encoded primary key, which is stored with each event.
    pub aggregate_id: String,
    /// The stored events, in the order they were emitted.
    pub events: Vec<StoredEvent>,
    /// The names passed to `cancel_timer` whose timers were still waiting. Any other has already fired, or was never
    /// saved. Always empty for `delete`, which first cancels all timers.
    pub cancelled_timers: Vec<String>,
    /// The value that the method of a `modify` has returned.
    pub returned: T,
}

impl<M, T> Saved<M, T> {
    /// Returns the saved model or root.
    pub fn into_inner(self) -> M {
        self.model
    }
}

impl<M, T> Deref for Saved<M, T> {
    type Target = M;
    fn deref(&self) -> &M {
        &self.model
    }
}

/// Implements the generated `save` method.
#[allow(clippy::missing_errors_doc, reason = "documented on the generated method")]
pub async fn save<A: Aggregate, C: OutboxConnection>(root: &mut A, db: &C) -> Result<Saved<A::Model>, SaveError> {
    let mut saved = save_all(std::slice::from_mut(root), db).await?;
    saved.pop().ok_or(SaveError::NotFound { aggregate: A::NAME })
}

/// Saves several roots of the same type in one transaction and appends their events as one batch.
///
/// Rows are written individually so that hooks run, and in a consistent key order so that concurrent calls do not
/// deadlock. The results are in the same order as `roots`.
///
/// # Errors
///
/// Returns a [`SaveError`] if any root cannot be saved. The save is atomic, and every root keeps its events on error.
///
/// # Examples
///
/// ```
/// # include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/order.rs"));
/// # use outbox_runtime::aggregate::{SaveError, save_all};
/// # async fn run(db: &sea_orm::DatabaseConnection) -> Result<(), SaveError> {
/// let mut orders = [Order::place(4_200), Order::place(990)];
/// let saved = save_all(&mut orders, db).await?;
/// assert_eq!(saved.len(), 2);
/// # Ok(()) }
/// # fn main() {}
/// ```
pub async fn save_all<A: Aggregate, C: OutboxConnection>(
    roots: &mut [A],
    db: &C,
) -> Result<Vec<Saved<A::Model>>, SaveError> {
    if roots.is_empty() {
        return Ok(Vec::new());
    }
    let aggregate = A::NAME;
    let changes = roots.iter_mut().map(|root| prepare(root, Operation::Save, db)).collect::<Result<Vec<_>, _>>()?;
    let shared: &[A] = roots;
    check_distinct(shared)?;
    let child_keys = check_moves(&changes, db)?;
    let events = EventIds::of(shared.iter().map(|root| root.__parts().1.pending()));
    let span = span::save(aggregate, shared.iter().map(|root| root.__parts().1.pending().len()).sum());
    let work = async move |tx: ConnectionRef<'_>| write_all(shared, changes, tx).await;
    let (written, commit_status) = save_transaction::run(aggregate, db, events, work)
        .instrument(span)
        .await
        .map_err(|error| classify_conflict(error, shared, db))?;
    remember_moves(child_keys, db);
    let mut results = Vec::with_capacity(roots.len());
    for (root, Saved { model: stored, aggregate_id, events, cancelled_timers, returned }) in
        roots.iter_mut().zip(written)
    {
        locks::record(db, A::SEQUENCE_NAME, &aggregate_id);
        let model = stored.model.clone();
        refresh(root, stored);
        root.__parts_mut().1.mark_saved(commit_status.clone(), as_tx(db));
        results.push(Saved { model, aggregate_id, events, cancelled_timers, returned });
    }
    Ok(results)
}

/// Implements the generated `delete` method.
#[allow(clippy::missing_errors_doc, reason = "documented on the generated method")]
pub async fn delete<A: Aggregate, C: OutboxConnection>(root: &mut A, db: &C) -> Result<Saved<()>, SaveError> {
    let change = prepare(root, Operation::Delete, db)?;
    let child_keys = check_moves(std::slice::from_ref(&change), db)?;
    let (model, state) = root.__parts();
    let resolved = change.resolve(state.queue(), model)?;
    let queue = resolved.as_ref().unwrap_or(state.queue());
    let aggregate_id = key::encode(A::NAME, model.get_primary_key_value())?;
    let new_events = build_events(A::NAME, A::SEQUENCE_NAME, &queue.events, &aggregate_id)?;
    let mut timers = Vec::new();
    // A projection may delete its rows, for which it cannot have scheduled timers.
    if check_may_append(db, A::NAME).is_ok() {
        timers.push((timer_owner(A::NAME, A::SEQUENCE_NAME, &aggregate_id)?, TimerChange::CancelAll));
    }
    timers.extend(build_timers(A::NAME, A::SEQUENCE_NAME, &queue.timers, &aggregate_id)?);
    let id = aggregate_id.as_str();
    let new_events = &new_events;
    let work = async move |tx: ConnectionRef<'_>| {
        lock_shared_sequence(&tx, A::SEQUENCE_NAME)
            .await
            .map_err(|source| SaveError::Db { aggregate: A::NAME, source })?;
        change.delete(tx).await?;
        let events = append_events(A::NAME, tx, new_events).await?;
        let cancelled_timers = change_timers(A::NAME, tx, timers).await?;
        Ok(Saved { model: (), aggregate_id: id.to_owned(), events, cancelled_timers, returned: () })
    };
    let events = EventIds::of(std::iter::once(state.pending()));
    let span = span::save(A::NAME, state.pending().len());
    let (deleted, commit_status) = save_transaction::run(A::NAME, db, events, work)
        .instrument(span)
        .await
        .map_err(|error| classify_conflict(error, std::slice::from_ref(&*root), db))?;
    locks::record(db, A::SEQUENCE_NAME, &deleted.aggregate_id);
    remember_moves(child_keys, db);
    root.__parts_mut().1.mark_deleted(commit_status, as_tx(db));
    Ok(deleted)
}

/// Tells a conflict within `db` from one with another transaction, and records whether a retry may succeed.
fn classify_conflict<A: Aggregate, C: OutboxConnection>(error: SaveError, roots: &[A], db: &C) -> SaveError {
    let (&SaveError::Conflict { aggregate }, Some(tx)) = (&error, as_tx(db)) else { return error };
    if roots.iter().any(|root| root.__parts().1.is_superseded_in(tx)) {
        return SaveError::Superseded { aggregate };
    }
    // A retry cannot restore the version that the caller has stated.
    let retryable = roots.iter().map(|root| root.__parts().1).filter(|state| state.expected_version().is_none());
    if retryable.clone().any(|state| state.is_unlocked_read_in(tx)) {
        tx.mark_transient();
    }
    // `transact` stops when a retry expects the same rows again.
    let expected: Vec<_> = retryable.filter_map(RootState::loaded).map(|loaded| &loaded.node).collect();
    if !expected.is_empty() {
        // The rows may be large, or contain personal data.
        let digest = hex::encode(Sha256::digest(format!("{expected:?}")));
        tx.record_version_conflict(format!("{aggregate} {digest}"));
    }
    error
}

/// Runs the checks that need no SQL, and returns the change to write.
fn prepare<A: Aggregate, C: OutboxConnection>(
    root: &mut A,
    operation: Operation,
    db: &C,
) -> Result<Change<A>, SaveError> {
    let state = root.__parts_mut().1;
    state.mark_save_attempted();
    let tx = as_tx(db);
    if tx.is_some_and(|tx| tx.is_savepoint() && !tx.has_open_savepoint()) {
        state.move_to_savepoint();
    }
    if let ConnectionKind::Pool(pool) = db.connection_kind() {
        check_not_nested(pool)?;
    }
    if state.has_pending() {
        check_may_append(db, A::NAME)?;
    }
    for event in state.pending() {
        let event_type = event.event_type();
        let event_id = event.event_id();
        event.validate_headers().map_err(|source| SaveError::Header { event_type, event_id, source })?;
        if let Some(error) = event.payload_error() {
            return Err(SaveError::Payload { event_type, event_id, source: error.clone() });
        }
    }
    if propagation::is_tenant_missing(A::NAME) {
        return Err(SaveError::TenantRequired { aggregate: A::NAME });
    }
    if tx.is_some_and(Tx::has_open_savepoint) {
        return Err(SaveError::SavepointOpen { aggregate: A::NAME });
    }
    if !state.is_visible(tx.map(Tx::scope)) {
        return Err(SaveError::Spent { aggregate: A::NAME });
    }
    if state.is_deleted() {
        return Err(SaveError::Deleted { aggregate: A::NAME });
    }
    let change = Change::of(root, operation, tx)?;
    let id = || change.row.get_primary_key_value().and_then(|id| key::encode(A::NAME, id).ok()).unwrap_or_default();
    if locks::would_wait_forever(db, A::SEQUENCE_NAME, id) {
        return Err(SaveError::OutsideTransaction { aggregate: A::NAME });
    }
    Ok(change)
}

/// Fails if `changes` complete the move of a child. Returns their keys, which later saves in `db` are compared with.
fn check_moves<A: Aggregate>(changes: &[Change<A>], db: &impl OutboxConnection) -> Result<ChildKeys, SaveError> {
    let mut keys = ChildKeys::default();
    for change in changes {
        change.collect_child_keys(&mut keys);
    }
    let with_earlier = match db.connection_kind() {
        ConnectionKind::Pool(_) => None,
        // The first half of the move is already written.
        ConnectionKind::Tx(tx) => keys.find_move(&tx.locks().child_keys()).inspect(|_| tx.mark_lost()),
        // The other saves in this transaction are unknown.
        _ => keys.taken.iter().next().map(|(table, _)| *table),
    };
    match with_earlier.or_else(|| keys.find_move(&keys)) {
        Some(table) => Err(SaveError::ChildMoved { aggregate: A::NAME, table }),
        None => Ok(keys),
    }
}

fn remember_moves(keys: ChildKeys, db: &impl OutboxConnection) {
    if let Some(tx) = as_tx(db) {
        tx.locks().child_keys().remember(keys);
    }
}

/// Fails if two roots were loaded from one row, because writing the first would make the second stale.
fn check_distinct<A: Aggregate>(roots: &[A]) -> Result<(), SaveError> {
    let mut seen = HashSet::new();
    if roots.len() > 1 && !roots.iter().filter_map(|root| root.__parts().1.row_id()).all(|row| seen.insert(row)) {
        let problem = "two roots have the same key; make all changes on one of them".into();
        return Err(SaveError::Key { aggregate: A::NAME, problem });
    }
    Ok(())
}

/// Writes all rows in key order, then appends all events. Returns the stored roots in the order of `roots`.
async fn write_all<A: Aggregate>(
    roots: &[A],
    changes: Vec<Change<A>>,
    tx: ConnectionRef<'_>,
) -> Result<Vec<Saved<Loaded<A>>>, SaveFailure> {
    lock_shared_sequence(&tx, A::SEQUENCE_NAME).await.map_err(|source| SaveError::Db { aggregate: A::NAME, source })?;
    let mut in_key_order: Vec<_> = changes.into_iter().enumerate().collect();
    if roots.len() > 1 {
        in_key_order.sort_by_cached_key(|(_, change)| {
            // Rows with database-generated keys cannot conflict, so they go last.
            let key = change.row.get_primary_key_value().map(|key| format!("{key:?}"));
            (key.is_none(), key)
        });
    }
    let mut written = Vec::with_capacity(roots.len());
    for (index, mut change) in in_key_order {
        let stored = change.write(!written.is_empty(), tx).await?;
        written.push((index, change, stored));
    }
    written.sort_by_key(|(index, ..)| *index);

    let mut new_events = Vec::new();
    let mut rows = Vec::with_capacity(roots.len());
    for (root, (_, change, stored)) in roots.iter().zip(written) {
        let aggregate_id = key::encode(A::NAME, stored.model.get_primary_key_value())?;
        let queue = root.__parts().1.queue();
        let resolved = change.resolve(queue, &stored.model)?;
        let queue = resolved.as_ref().unwrap_or(queue);
        new_events.extend(build_events(A::NAME, A::SEQUENCE_NAME, &queue.events, &aggregate_id)?);
        let timers = build_timers(A::NAME, A::SEQUENCE_NAME, &queue.timers, &aggregate_id)?;
        rows.push((stored, aggregate_id, queue.events.len(), timers));
    }
    let mut appended = append_events(A::NAME, tx, &new_events).await?.into_iter();

    let mut results = Vec::with_capacity(roots.len());
    for (model, aggregate_id, event_count, timers) in rows {
        let events = appended.by_ref().take(event_count).collect();
        let cancelled_timers = change_timers(A::NAME, tx, timers).await?;
        results.push(Saved { model, aggregate_id, events, cancelled_timers, returned: () });
    }
    Ok(results)
}

pub(super) fn build_events(
    aggregate: &'static str,
    sequence_name: &'static str,
    pending: &[PendingEvent],
    aggregate_id: &str,
) -> Result<Vec<NewEvent>, SaveError> {
    pending
        .iter()
        .map(|event| {
            let event_type = event.event_type();
            let event_id = event.event_id();
            let payload = event.build().map_err(|source| SaveError::Payload { event_type, event_id, source })?;
            let new_event = NewEvent {
                event_id,
                sequence_name,
                aggregate_type: aggregate,
                aggregate_id: aggregate_id.to_owned(),
                event_type,
                schema_version: event.schema_version(),
                payload,
                headers: event.build_headers().map_err(|source| SaveError::Header { event_type, event_id, source })?,
                occurred_at: event.occurred_at(),
            };
            let length = new_event.sequence_id().chars().count();
            if length > MAX_AGGREGATE_ID {
                let problem = format!("tenant and key have {length} characters, but the limit is {MAX_AGGREGATE_ID}");
                return Err(SaveError::Key { aggregate, problem });
            }
            Ok(new_event)
        })
        .collect()
}

/// Identifies an aggregate of the current tenant.
pub(super) fn timer_owner(aggregate: &'static str, sequence_name: &'static str, id: &str) -> Result<Owner, SaveError> {
    if propagation::is_tenant_missing(aggregate) {
        return Err(SaveError::TenantRequired { aggregate });
    }
    Ok(Owner::new(aggregate, sequence_name, propagation::tenant_sequence_id(id)))
}

pub(super) fn build_timers(
    aggregate: &'static str,
    sequence_name: &'static str,
    pending: &[PendingTimer],
    aggregate_id: &str,
) -> Result<Vec<(Owner, TimerChange)>, SaveError> {
    let mut changes = Vec::new();
    for timer in pending {
        let name = timer.name().to_owned();
        let owner = timer_owner(aggregate, sequence_name, aggregate_id)?;
        check_timer_name(&name)?;
        let event = timer.event().map(std::slice::from_ref).unwrap_or_default();
        let event = build_events(aggregate, sequence_name, event, aggregate_id)?.pop();
        let Some((due_at, event)) = timer.due_at().zip(event) else {
            changes.push((owner, TimerChange::Cancel(name)));
            continue;
        };
        // The event's tenant selects its sequence when it fires.
        let key = with_tenant_prefix(aggregate_id, &event.headers).into_owned();
        let timer = NewTimer { name, due_at, event };
        changes.push((Owner::new(aggregate, sequence_name, key), TimerChange::Schedule(Box::new(timer))));
    }
    Ok(changes)
}

pub(crate) fn check_timer_name(name: &str) -> Result<(), SaveError> {
    if !(1..=MAX_TIMER_NAME).contains(&name.chars().count()) || name.contains(char::is_control) {
        return Err(SaveError::TimerName { name: name.to_owned() });
    }
    Ok(())
}

/// Applies `changes`, and returns the names of the timers that were cancelled in time.
pub(super) fn change_timers<'t>(
    aggregate: &'static str,
    tx: ConnectionRef<'t>,
    changes: Vec<(Owner, TimerChange)>,
) -> BoxFuture<'t, Result<Vec<String>, SaveFailure>> {
    Box::pin(async move {
        let failure = |source| SaveFailure::from_append(aggregate, source, None);
        let mut cancelled = Vec::new();
        for (owner, change) in changes {
            if timers::apply(&tx, &owner, &change).await.map_err(failure)?
                && let TimerChange::Cancel(name) = change
            {
                cancelled.push(name);
            }
        }
        Ok(cancelled)
    })
}

/// Fails if `db` is the transaction of a projection.
fn check_may_append<C: OutboxConnection>(db: &C, aggregate: &'static str) -> Result<(), SaveError> {
    match db.connection_kind() {
        ConnectionKind::Tx(tx) if tx.refuses_appends() => Err(SaveError::InProjection { aggregate }),
        _ => Ok(()),
    }
}

/// Checks that `db` may write to the aggregate `id` without a root, and records the lock that the write takes.
pub(super) fn prepare_rootless(
    db: &impl OutboxConnection,
    aggregate: &'static str,
    sequence_name: &'static str,
    id: &str,
) -> Result<(), SaveError> {
    check_may_append(db, aggregate)?;
    if locks::would_wait_forever(db, sequence_name, || id.to_owned()) {
        return Err(SaveError::OutsideTransaction { aggregate });
    }
    locks::record(db, sequence_name, id);
    Ok(())
}

pub(super) async fn append_events(
    aggregate: &'static str,
    tx: ConnectionRef<'_>,
    new_events: &[NewEvent],
) -> Result<Vec<StoredEvent>, SaveFailure> {
    let sequences = append(&tx, new_events).await.map_err(|source| {
        let duplicate = new_events.first().filter(|_| is_duplicate_event(tx.get_database_backend(), &source));
        SaveFailure::from_append(aggregate, source, duplicate.map(|event| event.event_id))
    })?;
    let stored = new_events.iter().zip(sequences);
    Ok(stored.map(|(event, aggregate_sequence)| StoredEvent { event_id: event.event_id, aggregate_sequence }).collect())
}
