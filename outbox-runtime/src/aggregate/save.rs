//! Saves and deletes roots together with their pending events.

use std::{collections::HashSet, ops::Deref};

use futures_util::future::BoxFuture;
use sea_orm::ConnectionTrait as _;
use sha2::{Digest as _, Sha256};
use tracing::Instrument as _;
use uuid::Uuid;

#[cfg(feature = "testing")]
use super::missing_events::Observed;
use super::{
    ConnectionKind, OutboxConnection,
    change::{Change, EarlierWrites, Operation},
    changes::diff::Transition,
    children::relation::Table,
    error::SaveError,
    key,
    pending::{PendingEvent, PendingTimer},
    root::{Aggregate, AnyRoot},
    save_transaction::{self, EventIds, SaveFailure},
    state::State,
    untyped::Node,
};
use crate::{
    db::{ChildKeys, ConnectionRef, Tx, check_not_nested},
    event::{
        ERASED_HEADER, Envelope, MAX_AGGREGATE_ID, TENANT_HEADER, Tenancy,
        changes::{CHANGED_EVENT, erase_values},
        erase_headers, excerpt, secret, with_tenant_prefix,
    },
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
    /// The event's number within its aggregate or shared sequence, starting at 1.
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
    /// The stored events, in the order they were emitted. A [`Changed`](super::Changed) comes last.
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

impl Saved<()> {
    pub(super) fn with<M, T>(self, model: M, returned: T) -> Saved<M, T> {
        let Self { aggregate_id, events, cancelled_timers, .. } = self;
        Saved { model, aggregate_id, events, cancelled_timers, returned }
    }
}

pub(super) type SaveFuture<'a, T> = BoxFuture<'a, Result<T, SaveError>>;

impl<M, T> Deref for Saved<M, T> {
    type Target = M;
    fn deref(&self) -> &M {
        &self.model
    }
}

/// Implements the generated `save` method.
#[allow(clippy::missing_errors_doc, reason = "documented on the generated method")]
pub async fn save<A: Aggregate, C: OutboxConnection>(root: &mut A, db: &C) -> Result<Saved<A::Model>, SaveError> {
    let saved = save_root(root, db.connection_kind()).await?;
    Ok(saved.with(root.__parts().0.clone(), ()))
}

pub(super) fn save_root<'a>(root: &'a mut dyn AnyRoot, db: ConnectionKind<'a>) -> SaveFuture<'a, Saved<()>> {
    let aggregate = root.state().table().aggregate;
    let saved = save_roots(vec![root], db);
    Box::pin(async move { saved.await?.pop().ok_or(SaveError::NotFound { aggregate }) })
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
    let saved = save_roots(roots.iter_mut().map(|root| root as &mut dyn AnyRoot).collect(), db.connection_kind());
    let mut results = Vec::new();
    for (saved, root) in saved.await?.into_iter().zip(roots) {
        results.push(saved.with(root.__parts().0.clone(), ()));
    }
    Ok(results)
}

/// Saves roots of one aggregate type.
fn save_roots<'a>(mut roots: Vec<&'a mut dyn AnyRoot>, db: ConnectionKind<'a>) -> SaveFuture<'a, Vec<Saved<()>>> {
    Box::pin(async move {
        let Some(table) = roots.first().map(|root| root.state().table()) else { return Ok(Vec::new()) };
        let aggregate = table.aggregate;
        // An invalid root ends the preparation, but the attempt covers the later ones too.
        for root in &mut roots {
            root.state_mut().mark_save_attempted();
        }
        let changes =
            roots.iter_mut().map(|root| prepare(*root, Operation::Save, db)).collect::<Result<Vec<_>, _>>()?;
        let states: Vec<_> = roots.iter().map(|root| root.state()).collect();
        let states = states.as_slice();
        check_distinct(aggregate, states)?;
        let has_several_roots = changes.len() > 1;
        let child_keys = check_reparenting(aggregate, &changes, db)?;
        // A child from another aggregate also has stored values, but needs the previous error's remedy.
        changes.iter().try_for_each(Change::check_values)?;
        let events = EventIds::of(states.iter().map(|state| state.pending())).with_changes(table);
        let span = span::save(aggregate, states.iter().map(|state| state.pending().len()).sum());
        #[cfg(feature = "testing")]
        let observed: Vec<_> = states
            .iter()
            .zip(&changes)
            .map(|(state, change)| Observed::new(state, change, Operation::Save, db))
            .collect();
        let joined = db.as_tx();
        let work = async move |tx: ConnectionRef<'_>| write_all(table, states, changes, joined, tx).await;
        let (written, commit_status) = save_transaction::run(aggregate, db, events, work)
            .instrument(span)
            .await
            .map_err(|error| classify_conflict(error, states, db))?;
        remember_child_keys(table, child_keys, db);
        #[cfg(feature = "testing")]
        for (observed, (stored, saved)) in observed.into_iter().zip(&written) {
            if let Some(observed) = observed {
                observed.record(db, &saved.aggregate_id, Some(stored));
            }
        }
        let mut results = Vec::with_capacity(roots.len());
        for (root, (stored, saved)) in roots.into_iter().zip(written) {
            root.refresh(stored);
            root.state_mut().mark_saved(commit_status.clone(), db.as_tx());
            results.push(saved);
        }
        // The hook or trigger of a later root may have changed an earlier one after it was read back.
        if let Some(tx) = db.as_tx().filter(|_| has_several_roots) {
            tx.writes().record_statement();
        }
        Ok(results)
    })
}

/// Implements the generated `delete` method.
pub fn delete<'a, A: Aggregate, C: OutboxConnection>(root: &'a mut A, db: &'a C) -> SaveFuture<'a, Saved<()>> {
    delete_root(root, db.connection_kind())
}

pub(super) fn delete_root<'a>(root: &'a mut dyn AnyRoot, db: ConnectionKind<'a>) -> SaveFuture<'a, Saved<()>> {
    Box::pin(async move {
        let table @ &Table { aggregate, sequence_name, .. } = root.state().table();
        let change = prepare(root, Operation::Delete, db)?;
        let child_keys = check_reparenting(aggregate, std::slice::from_ref(&change), db)?;
        let state = root.state();
        let resolved = change.resolve(state.queue(), &change.given)?;
        let queue = resolved.as_ref().unwrap_or(state.queue());
        let aggregate_id = key::encode(aggregate, change.given.key())?;
        let mut new_events = build_events(aggregate, sequence_name, &queue.events, &aggregate_id)?;
        let mut timers = Vec::new();
        // A projection may delete its rows, for which it cannot have scheduled timers.
        if check_may_append(db, aggregate).is_ok() {
            timers.push((timer_owner(aggregate, sequence_name, &aggregate_id)?, TimerChange::CancelAll));
        }
        timers.extend(build_timers(aggregate, sequence_name, &queue.timers, &aggregate_id)?);
        #[cfg(feature = "testing")]
        let observed = Observed::new(state, &change, Operation::Delete, db);
        let id = aggregate_id.as_str();
        let joined = db.as_tx();
        let work = async move |tx: ConnectionRef<'_>| {
            lock_shared_sequence(&tx, sequence_name).await.map_err(|source| SaveError::Db { aggregate, source })?;
            let transition = change.delete(tx).await?;
            new_events.extend(build_changed(table, &transition, id, joined)?);
            #[cfg(feature = "testing")]
            super::races::run(tx, &timers).await.map_err(|source| SaveFailure::from_append(aggregate, source, None))?;
            let events = append_events(aggregate, tx, &new_events).await?;
            let cancelled_timers = change_timers(aggregate, tx, timers).await?;
            Ok(Saved { model: (), aggregate_id: id.to_owned(), events, cancelled_timers, returned: () })
        };
        let events = EventIds::of(std::iter::once(state.pending())).with_changes(table);
        let span = span::save(aggregate, state.pending().len());
        let (deleted, commit_status) = save_transaction::run(aggregate, db, events, work)
            .instrument(span)
            .await
            .map_err(|error| classify_conflict(error, &[state], db))?;
        remember_child_keys(state.table(), child_keys, db);
        #[cfg(feature = "testing")]
        if let Some(observed) = observed {
            observed.record(db, id, None);
        }
        root.state_mut().mark_deleted(commit_status, db.as_tx());
        Ok(deleted)
    })
}

/// Tells a conflict within `db` from one with another transaction, and records whether a retry may succeed.
fn classify_conflict(error: SaveError, roots: &[&State], db: ConnectionKind<'_>) -> SaveError {
    let (&SaveError::Conflict { aggregate }, Some(tx)) = (&error, db.as_tx()) else { return error };
    if roots.iter().any(|root| root.is_superseded_in(tx)) {
        return SaveError::superseded(
            aggregate,
            "this transaction has since changed it through `modify` or another root",
        );
    }
    // A retry cannot restore the version that the caller has stated.
    let retryable = roots.iter().copied().filter(|state| state.expected_version().is_none());
    if retryable.clone().any(|state| state.is_unlocked_read_in(tx)) {
        tx.mark_transient();
    }
    // `transact` stops when a retry expects the same rows again.
    let expected: Vec<_> = retryable.filter_map(State::loaded).collect();
    if !expected.is_empty() {
        // The rows may be large, or contain personal data.
        let digest = hex::encode(Sha256::digest(format!("{expected:?}")));
        tx.record_version_conflict(format!("{aggregate} {digest}"));
    }
    error
}

/// Runs the checks that need no SQL, and returns the change to write.
fn prepare(root: &mut dyn AnyRoot, operation: Operation, db: ConnectionKind<'_>) -> Result<Change, SaveError> {
    let state = root.state_mut();
    let aggregate = state.table().aggregate;
    state.mark_save_attempted();
    let tx = db.as_tx();
    if tx.is_some_and(|tx| tx.is_savepoint() && !tx.has_open_savepoint()) {
        state.move_to_savepoint();
    }
    if let ConnectionKind::Pool(pool) = db {
        check_not_nested(pool)?;
    }
    if state.has_pending() || state.table().is_tracked() {
        check_may_append(db, aggregate)?;
    }
    for event in state.pending() {
        let event_type = event.event_type();
        let event_id = event.event_id();
        event.validate_headers().map_err(|source| SaveError::Header { event_type, event_id, source })?;
        if let Some(error) = event.payload_error() {
            return Err(SaveError::Payload { event_type, event_id, source: error.clone() });
        }
    }
    check_tenant(aggregate)?;
    if tx.is_some_and(Tx::has_open_savepoint) {
        return Err(SaveError::savepoint_open(aggregate));
    }
    if !state.is_visible(tx.map(Tx::scope)) {
        return Err(SaveError::Refused(format!(
            "aggregate `{aggregate}` was already saved in a transaction that may have rolled back; reload it"
        )));
    }
    if state.is_deleted() {
        return Err(SaveError::Refused(format!("cannot save aggregate `{aggregate}` after it was deleted")));
    }
    Change::of(root, operation, Some(db))
}

/// Fails if `changes` complete the reparenting of a child. Returns their keys, which later saves in `db` are compared
/// with.
fn check_reparenting(
    aggregate: &'static str,
    changes: &[Change],
    db: ConnectionKind<'_>,
) -> Result<ChildKeys, SaveError> {
    let mut keys = ChildKeys::default();
    for change in changes {
        change.collect_child_keys(&mut keys);
    }
    let with_earlier = match db {
        // The first half of the reparenting is already written.
        ConnectionKind::Tx(tx) => keys.find_reparented(&tx.writes().child_keys()).inspect(|_| tx.mark_lost()),
        _ => keys.find_reparented(&ChildKeys::unknown()),
    };
    match with_earlier.or_else(|| keys.find_reparented(&keys)) {
        Some(table) => Err(SaveError::child_reparented(aggregate, table.name)),
        None => Ok(keys),
    }
}

#[cfg_attr(not(feature = "testing"), allow(unused_variables, reason = "only tests remember other transactions"))]
fn remember_child_keys(table: &Table, keys: ChildKeys, db: ConnectionKind<'_>) {
    #[cfg(feature = "testing")]
    super::missing_events::record_children(db, table, &keys);
    if let Some(tx) = db.as_tx() {
        tx.writes().child_keys().remember(keys);
    }
}

/// Fails if two roots were loaded from one row, because writing the first would make the second stale.
fn check_distinct(aggregate: &'static str, roots: &[&State]) -> Result<(), SaveError> {
    let mut seen = HashSet::new();
    if roots.len() > 1 && !roots.iter().filter_map(|root| root.row_id()).all(|row| seen.insert(row)) {
        let problem = "two roots have the same key; make all changes on one of them".into();
        return Err(SaveError::Key { aggregate, problem });
    }
    Ok(())
}

/// Writes all rows in key order, then appends all events. Returns the stored roots in the order of `roots`.
async fn write_all(
    table: &'static Table,
    roots: &[&State],
    changes: Vec<Change>,
    joined: Option<&Tx>,
    tx: ConnectionRef<'_>,
) -> Result<Vec<(Node, Saved<()>)>, SaveFailure> {
    let &Table { aggregate, sequence_name, .. } = table;
    lock_shared_sequence(&tx, sequence_name).await.map_err(|source| SaveError::Db { aggregate, source })?;
    let mut in_key_order: Vec<_> = changes.into_iter().enumerate().collect();
    if roots.len() > 1 {
        in_key_order.sort_by_cached_key(|(_, change)| {
            // Rows with database-generated keys cannot conflict, so they go last.
            let key = change.row.key().map(|key| format!("{key:?}"));
            (key.is_none(), key)
        });
    }
    let mut written = Vec::with_capacity(roots.len());
    let mut earlier = EarlierWrites::default();
    for (index, mut change) in in_key_order {
        let stored = change.write(&mut earlier, tx).await?;
        written.push((index, change, stored));
    }
    written.sort_by_key(|(index, ..)| *index);

    let mut new_events = Vec::new();
    let mut rows = Vec::with_capacity(roots.len());
    for (root, (_, change, stored)) in roots.iter().zip(written) {
        let aggregate_id = key::encode(aggregate, stored.row.key())?;
        let queue = root.queue();
        let resolved = change.resolve(queue, &stored.row)?;
        let queue = resolved.as_ref().unwrap_or(queue);
        let first = new_events.len();
        new_events.extend(build_events(aggregate, sequence_name, &queue.events, &aggregate_id)?);
        new_events.extend(build_changed(table, &change.transition, &aggregate_id, joined)?);
        let timers = build_timers(aggregate, sequence_name, &queue.timers, &aggregate_id)?;
        #[cfg(feature = "testing")]
        super::races::run(tx, &timers).await.map_err(|source| SaveFailure::from_append(aggregate, source, None))?;
        rows.push((stored, aggregate_id, new_events.len() - first, timers));
    }
    let mut appended = append_events(aggregate, tx, &new_events).await?.into_iter();

    let mut results = Vec::with_capacity(roots.len());
    for (stored, aggregate_id, event_count, timers) in rows {
        let events = appended.by_ref().take(event_count).collect();
        let cancelled_timers = change_timers(aggregate, tx, timers).await?;
        results.push((stored, Saved { model: (), aggregate_id, events, cancelled_timers, returned: () }));
    }
    Ok(results)
}

pub(super) fn build_events(
    aggregate: &'static str,
    sequence_name: &'static str,
    pending: &[PendingEvent],
    aggregate_id: &str,
) -> Result<Vec<NewEvent>, SaveError> {
    let tenancy = Tenancy::of(aggregate);
    pending
        .iter()
        .map(|event| {
            let event_type = event.event_type();
            let event_id = event.event_id();
            let payload = event.build().map_err(|source| SaveError::Payload { event_type, event_id, source })?;
            let mut headers =
                event.build_headers().map_err(|source| SaveError::Header { event_type, event_id, source })?;
            if tenancy == Tenancy::Ignored {
                headers.remove(TENANT_HEADER);
            }
            // The event may have been emitted in another scope.
            let has_tenant = headers.contains_key(TENANT_HEADER);
            tenancy.check(has_tenant).map_err(|problem| SaveError::tenant(aggregate, problem))?;
            let (payload, headers) = if secret::has_secrets(event_type, event.schema_version(), &headers) {
                let mut marked = Envelope::new(event_type, event.schema_version(), payload);
                marked.context.headers = headers;
                secret::mark(&mut marked).map_err(|source| SaveError::Payload { event_type, event_id, source })?;
                (marked.payload, marked.context.headers)
            } else {
                (payload, headers)
            };
            let new_event = NewEvent {
                event_id,
                sequence_name,
                aggregate_type: aggregate,
                aggregate_id: aggregate_id.to_owned(),
                event_type,
                schema_version: event.schema_version(),
                payload,
                headers,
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

/// Returns the change event of a write, if it needs one. `joined` is the caller's transaction.
pub(super) fn build_changed(
    table: &'static Table,
    transition: &Transition,
    aggregate_id: &str,
    joined: Option<&Tx>,
) -> Result<Option<NewEvent>, SaveError> {
    let &Table { aggregate, sequence_name, .. } = table;
    let Some(payload) = transition.payload(table) else { return Ok(None) };
    let built = build_events(aggregate, sequence_name, &[PendingEvent::changed()], aggregate_id)?.pop();
    let Some(mut event) = built.map(|event| NewEvent { payload, ..event }) else { return Ok(None) };
    // A transaction that erases an aggregate and then clears its row must not store the old values again.
    let key = with_tenant_prefix(aggregate_id, &event.headers);
    if joined.is_some_and(|tx| tx.writes().erasures().iter().any(|(name, id)| *name == aggregate && *id == key)) {
        erase_headers(&mut event.headers);
        if erase_values(&mut event.payload) {
            event.headers.insert(ERASED_HEADER.to_owned(), "true".to_owned());
        }
    }
    #[cfg(feature = "testing")]
    super::missing_events::record_change(table, &event, transition);
    Ok(Some(event))
}

/// Fails if the declaration of `aggregate` does not allow its use in the current scope.
pub(super) fn check_tenant(aggregate: &str) -> Result<(), SaveError> {
    propagation::check_tenant(aggregate).map_err(|problem| SaveError::tenant(aggregate, problem))
}

/// Identifies an aggregate in the current scope.
pub(super) fn timer_owner(aggregate: &'static str, sequence_name: &'static str, id: &str) -> Result<Owner, SaveError> {
    check_tenant(aggregate)?;
    Ok(Owner::new(aggregate, sequence_name, propagation::tenant_sequence_id(aggregate, id)))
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
        if event.headers.contains_key(secret::SECRET_HEADER) {
            return Err(SaveError::Refused(format!(
                "cannot schedule timer `{name}`: it would store the secret of `{}` until it fires; schedule another \
                 event, and create the secret in its handler",
                event.event_type
            )));
        }
        // The event's tenant selects its sequence when it fires.
        let key = with_tenant_prefix(aggregate_id, &event.headers).into_owned();
        let timer = NewTimer { name, due_at, event };
        changes.push((Owner::new(aggregate, sequence_name, key), TimerChange::Schedule(Box::new(timer))));
    }
    Ok(changes)
}

pub(crate) fn check_timer_name(name: &str) -> Result<(), SaveError> {
    if !(1..=MAX_TIMER_NAME).contains(&name.chars().count()) || name.contains(char::is_control) {
        return Err(SaveError::Invalid(format!(
            "invalid timer name {name:?}: use 1 to 128 characters, without control characters",
            name = excerpt(name)
        )));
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
pub(super) fn check_may_append(db: ConnectionKind<'_>, aggregate: &'static str) -> Result<(), SaveError> {
    match db {
        ConnectionKind::Tx(tx) if tx.refuses_appends() => Err(SaveError::Refused(format!(
            "cannot emit events, change timers or erase aggregate `{aggregate}` in a projection; use a consumer"
        ))),
        _ => Ok(()),
    }
}

pub(super) async fn append_events(
    aggregate: &'static str,
    tx: ConnectionRef<'_>,
    new_events: &[NewEvent],
) -> Result<Vec<StoredEvent>, SaveFailure> {
    let sequences = append(&tx, new_events).await.map_err(|source| {
        // Each attempt gives a change event a new ID.
        let first = new_events.iter().find(|event| event.event_type != CHANGED_EVENT);
        let duplicate = first.filter(|_| is_duplicate_event(tx.get_database_backend(), &source));
        SaveFailure::from_append(aggregate, source, duplicate.map(|event| event.event_id))
    })?;
    #[cfg(feature = "testing")]
    super::races::record_events(new_events);
    let stored = new_events.iter().zip(sequences);
    Ok(stored.map(|(event, aggregate_sequence)| StoredEvent { event_id: event.event_id, aggregate_sequence }).collect())
}
