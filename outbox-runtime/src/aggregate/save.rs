//! Saves and deletes roots together with their pending events.

use std::ops::Deref;

use futures_util::future::BoxFuture;
use sea_orm::{ActiveModelTrait as _, ConnectionTrait as _, DbErr, FromQueryResult as _, ModelTrait as _};
use tracing::Instrument as _;
use uuid::Uuid;

use super::{
    children::Contents,
    connection::{OutboxConnection, sealed::ConnectionKind},
    direct,
    error::SaveError,
    key, locks,
    pending::{PendingEvent, PendingTimer},
    root::{Aggregate, RowStatus},
    row::{Write, has_unchanged_key, no_match_error},
    save_transaction::{self, EventIds, SaveFailure, Statements},
};
use crate::{
    db::ConnectionRef,
    event::{MAX_AGGREGATE_ID, with_tenant_prefix},
    store::outbox::{
        append::{NewEvent, append, append_after, is_duplicate_event, lock_shared_sequence},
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

/// The result of a save. Dereferences to the saved model.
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
pub struct Saved<M> {
    /// The row as returned by the database, including generated keys and defaults. With `nested`, it includes the
    /// children that the root holds.
    pub model: M,
    /// The encoded primary key, which is stored with each event.
    pub aggregate_id: String,
    /// The stored events, in the order they were emitted.
    pub events: Vec<StoredEvent>,
    /// The names passed to `cancel_timer` whose timers were still waiting. Any other has already fired, or was never
    /// saved.
    pub cancelled_timers: Vec<String>,
}

impl<M> Deref for Saved<M> {
    type Target = M;
    fn deref(&self) -> &M {
        &self.model
    }
}

/// The result of a delete.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The encoded primary key, which is stored with each event.
    pub aggregate_id: String,
    /// The stored events, in the order they were emitted.
    pub events: Vec<StoredEvent>,
}

/// Implements the generated `save` method.
#[allow(clippy::missing_errors_doc, reason = "documented on the generated method")]
pub async fn save<A: Aggregate, C: OutboxConnection>(root: &mut A, db: &C) -> Result<Saved<A::SavedModel>, SaveError> {
    let mut saved = save_all(std::slice::from_mut(root), db).await?;
    saved.pop().ok_or(SaveError::NotFound { aggregate: A::NAME, root: A::__ROOT_NAME })
}

/// Saves several roots of the same type in one transaction and appends their events as one batch.
///
/// Rows are written individually so that hooks run, and in a consistent key order so that concurrent calls do not
/// deadlock. With `skip_hooks` on PostgreSQL, new rows that set the same columns are inserted together. The results
/// are in the same order as `roots`.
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
) -> Result<Vec<Saved<A::SavedModel>>, SaveError> {
    if roots.is_empty() {
        return Ok(Vec::new());
    }
    let writes = roots.iter_mut().map(|root| prepare(root, db)).collect::<Result<Vec<_>, _>>()?;
    roots.iter().try_for_each(check_replacements::<A>)?;
    let events = EventIds::of(roots);
    let shared: &[A] = roots;
    let writes = &writes;
    let span = span::save(A::NAME, roots.iter().map(|root| root.__parts().1.pending().len()).sum());
    let single = match (shared, &**writes) {
        ([root], &[write])
            if direct::is_supported::<A>(db) && !db.is_mock_connection() && direct::fits_one_statement(root, write) =>
        {
            Some((root, write))
        }
        _ => None,
    };
    let work = async move |tx: ConnectionRef<'_>| match single {
        Some((root, write)) if A::__SKIPS_HOOKS => Ok(vec![write_in_one_statement(root, write, tx).await?]),
        _ => write_all(shared, writes, tx).await,
    };
    let statements = if single.is_some() { Statements::One } else { Statements::Several };
    let (written, commit_status) = save_transaction::run(A::NAME, db, events, statements, work)
        .instrument(span)
        .await
        .inspect_err(|error| record_conflict(error, shared, db))?;
    let mut results = Vec::with_capacity(roots.len());
    for (root, (row, saved)) in roots.iter_mut().zip(written) {
        locks::record(db, A::SEQUENCE_NAME, &saved.aggregate_id);
        let (old, state) = root.__parts_mut();
        *old = row;
        state.mark_saved(RowStatus::Stored, commit_status.clone());
        results.push(saved);
    }
    Ok(results)
}

/// Implements the generated `delete` method.
#[allow(clippy::missing_errors_doc, reason = "documented on the generated method")]
pub async fn delete<A: Aggregate, C: OutboxConnection>(root: &mut A, db: &C) -> Result<Deleted, SaveError> {
    prepare(root, db)?;
    let (row, state) = root.__parts();
    if let Some(event) = state.pending().iter().find(|event| event.needs_row()) {
        return Err(SaveError::NoRow { event_type: event.event_type() });
    }
    let unset = || SaveError::Key { aggregate: A::NAME, problem: "key is not set".into() };
    let aggregate_id = key::encode(A::NAME, row.get_primary_key_value().ok_or_else(unset)?)?;
    let new_events = build_events(A::NAME, A::SEQUENCE_NAME, state.pending(), &aggregate_id, None)?;
    let mut timers = Vec::new();
    // A projection may delete its rows, for which it cannot have scheduled timers.
    if check_may_append(db, A::NAME).is_ok() {
        timers.push((timer_owner(A::NAME, A::SEQUENCE_NAME, &aggregate_id)?, TimerChange::CancelAll));
    }
    timers.extend(build_timers(A::NAME, A::SEQUENCE_NAME, state.timers(), &aggregate_id)?);
    let (id, row, new_events) = (aggregate_id.as_str(), row.clone(), &new_events);
    let work = async move |tx: ConnectionRef<'_>| {
        lock_shared_sequence(&tx, A::SEQUENCE_NAME)
            .await
            .map_err(|source| SaveError::Db { aggregate: A::NAME, source })?;
        match A::__delete(row, tx).await {
            // Only a `nested` delete returns 0. Its hooks have run and may have written data.
            Ok(0) => return Err(SaveError::NotFound { aggregate: A::NAME, root: A::__ROOT_NAME }.into()),
            Ok(_) => {}
            Err(error) => return Err(SaveFailure::from_write::<A>(error, false)),
        }
        let events = append_events(A::NAME, tx, new_events).await?;
        change_timers(A::NAME, tx, timers).await?;
        Ok(Deleted { aggregate_id: id.to_owned(), events })
    };
    let events = EventIds::of(std::slice::from_ref(root));
    let span = span::save(A::NAME, state.pending().len());
    let (deleted, commit_status) = save_transaction::run(A::NAME, db, events, Statements::Several, work)
        .instrument(span)
        .await
        .inspect_err(|error| record_conflict(error, std::slice::from_ref(&*root), db))?;
    locks::record(db, A::SEQUENCE_NAME, &deleted.aggregate_id);
    root.__parts_mut().1.mark_saved(RowStatus::Deleted, commit_status);
    Ok(deleted)
}

/// Records which versions a conflicting save expected, so that `transact` can detect that a retry expects them again.
fn record_conflict<A: Aggregate, C: OutboxConnection>(error: &SaveError, roots: &[A], db: &C) {
    if let (SaveError::Conflict { .. }, ConnectionKind::Tx(tx)) = (error, db.connection_kind()) {
        let expected = roots.iter().filter_map(|root| {
            let mut row = root.__parts().0.clone();
            let version = A::__advance_version(&mut row, Write::Update).ok()?;
            Some((row.get_primary_key_value(), version))
        });
        tx.record_version_conflict(format!("{} {:?}", A::NAME, expected.collect::<Vec<_>>()));
    }
}

/// Runs the checks that need no SQL and chooses between insert and update.
fn prepare<A: Aggregate, C: OutboxConnection>(root: &mut A, db: &C) -> Result<Write, SaveError> {
    let (row, state) = root.__parts_mut();
    state.mark_save_attempted();
    if !state.pending().is_empty() || !state.timers().is_empty() {
        check_may_append(db, A::NAME)?;
    }
    for event in state.pending() {
        let (event_type, event_id) = (event.event_type(), event.event_id());
        event.validate_headers().map_err(|source| SaveError::Header { event_type, event_id, source })?;
        if let Some(error) = event.payload_error() {
            return Err(SaveError::Payload { event_type, event_id, source: error.clone() });
        }
    }
    if propagation::is_tenant_missing(A::NAME) {
        return Err(SaveError::TenantRequired { aggregate: A::NAME });
    }
    let scope = match db.connection_kind() {
        ConnectionKind::Tx(tx) if tx.has_open_savepoint() => {
            return Err(SaveError::SavepointOpen { aggregate: A::NAME });
        }
        ConnectionKind::Tx(tx) => Some(tx.scope()),
        ConnectionKind::Pool(_) | ConnectionKind::Transaction(_) | ConnectionKind::NotCancelSafe(_) => None,
    };
    let aggregate_id = || row.get_primary_key_value().and_then(|id| key::encode(A::NAME, id).ok()).unwrap_or_default();
    let is_blocked = locks::would_wait_forever(db, A::SEQUENCE_NAME, aggregate_id);
    match state.row_status(scope) {
        Some(_) if is_blocked => Err(SaveError::OutsideTransaction { aggregate: A::NAME }),
        Some(RowStatus::New) if !has_unchanged_key(&*row) => Ok(Write::Insert),
        Some(RowStatus::New | RowStatus::Stored) => Ok(Write::Update),
        Some(RowStatus::Deleted) => Err(SaveError::Deleted { aggregate: A::NAME }),
        None => Err(SaveError::Spent { aggregate: A::NAME }),
    }
}

/// Fails if the save would delete children that the root never held.
fn check_replacements<A: Aggregate>(root: &A) -> Result<(), SaveError> {
    let (row, state) = root.__parts();
    for (relation, contents) in A::__relations(row) {
        if contents == Contents::Replacement && state.unloaded.contains(&relation) {
            return Err(SaveError::ChildrenNotLoaded { aggregate: A::NAME, relation });
        }
    }
    Ok(())
}

/// Writes all rows in key order, then appends all events. Returns the results in the order of `roots`.
async fn write_all<A: Aggregate>(
    roots: &[A],
    writes: &[Write],
    tx: ConnectionRef<'_>,
) -> Result<Vec<(A::Row, Saved<A::SavedModel>)>, SaveFailure> {
    lock_shared_sequence(&tx, A::SEQUENCE_NAME).await.map_err(|source| SaveError::Db { aggregate: A::NAME, source })?;
    let mut in_key_order: Vec<_> = roots.iter().zip(writes).enumerate().collect();
    if roots.len() > 1 {
        in_key_order.sort_by_cached_key(|(_, (root, _))| {
            // Rows with database-generated keys cannot conflict, so they go last.
            let key = root.__parts().0.get_primary_key_value().map(|key| format!("{key:?}"));
            (key.is_none(), key)
        });
    }
    let mut written = Vec::with_capacity(roots.len());
    let rows = || in_key_order.iter().map(|(_, (root, _))| root.__parts().0);
    let mut inserted = Vec::new().into_iter();
    if direct::is_supported::<A>(&tx) && !writes.contains(&Write::Update) && direct::have_same_columns(rows()) {
        let models = direct::insert_all::<A>(rows().cloned().collect(), tx).await;
        inserted = models.map_err(|error| SaveFailure::from_write::<A>(error, true))?.into_iter();
    }
    for (index, (root, write)) in in_key_order {
        let result = match inserted.next() {
            Some(model) => Ok((direct::to_row::<A>(&model), A::SavedModel::from(model))),
            None => A::__write(root.__parts().0.clone(), *write, tx).await,
        };
        let (row, model) = result.map_err(|error| SaveFailure::from_write::<A>(error, !written.is_empty()))?;
        let aggregate_id = key::encode(A::NAME, model.get_primary_key_value())?;
        written.push((index, row, Saved { model, aggregate_id, events: Vec::new(), cancelled_timers: Vec::new() }));
    }
    written.sort_by_key(|(index, ..)| *index);

    let mut new_events = Vec::new();
    for (root, (.., saved)) in roots.iter().zip(&written) {
        let pending = root.__parts().1.pending();
        new_events.extend(build_events(A::NAME, A::SEQUENCE_NAME, pending, &saved.aggregate_id, Some(&saved.model))?);
    }
    let mut stored = append_events(A::NAME, tx, &new_events).await?.into_iter();
    let mut results = Vec::with_capacity(roots.len());
    for (root, (_, row, mut saved)) in roots.iter().zip(written) {
        let state = root.__parts().1;
        saved.events = stored.by_ref().take(state.pending().len()).collect();
        let timers = build_timers(A::NAME, A::SEQUENCE_NAME, state.timers(), &saved.aggregate_id)?;
        saved.cancelled_timers = change_timers(A::NAME, tx, timers).await?;
        results.push((row, saved));
    }
    Ok(results)
}

/// Writes a root that [fits one statement](direct::fits_one_statement).
async fn write_in_one_statement<A: Aggregate>(
    root: &A,
    write: Write,
    tx: ConnectionRef<'_>,
) -> Result<(A::Row, Saved<A::SavedModel>), SaveFailure> {
    let (row, state) = root.__parts();
    let failure = |error| SaveFailure::from_write::<A>(error, false);
    let key = row.get_primary_key_value().ok_or_else(|| failure(DbErr::UpdateGetPrimaryKey.into()))?;
    let aggregate_id = key::encode(A::NAME, key.clone())?;
    let new_events = build_events(A::NAME, A::SEQUENCE_NAME, state.pending(), &aggregate_id, None)?;
    let (statement, is_versioned) = direct::write_statement(root, write, key).map_err(failure)?;
    let result = append_after(&tx, statement, &new_events).await;
    let Some((row, sequences)) = result.map_err(|source| append_failure(A::NAME, tx, &new_events, source))? else {
        return Err(failure(match write {
            Write::Insert => DbErr::RecordNotInserted.into(),
            Write::Update => no_match_error(is_versioned, false),
        }));
    };
    let model = A::Model::from_query_result(&row, "").map_err(|error| SaveFailure::undecodable(A::NAME, error))?;
    let row = direct::to_row::<A>(&model);
    let events = stored_events(&new_events, sequences);
    Ok((row, Saved { model: A::SavedModel::from(model), aggregate_id, events, cancelled_timers: Vec::new() }))
}

pub(super) fn build_events<M>(
    aggregate: &'static str,
    sequence_name: &'static str,
    pending: &[PendingEvent<M>],
    aggregate_id: &str,
    model: Option<&M>,
) -> Result<Vec<NewEvent>, SaveError> {
    pending
        .iter()
        .map(|event| {
            let (event_type, event_id) = (event.event_type(), event.event_id());
            let payload = event
                .build(model)
                .ok_or(SaveError::NoRow { event_type })?
                .map_err(|source| SaveError::Payload { event_type, event_id, source })?;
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
        let (name, owner) = (timer.name().to_owned(), timer_owner(aggregate, sequence_name, aggregate_id)?);
        if !(1..=MAX_TIMER_NAME).contains(&name.chars().count()) || name.contains(char::is_control) {
            return Err(SaveError::TimerName { name });
        }
        let event = timer.event().map(std::slice::from_ref).unwrap_or_default();
        let event = build_events(aggregate, sequence_name, event, aggregate_id, None)?.pop();
        let Some((due_at, event)) = timer.due_at().zip(event) else {
            changes.push((owner, TimerChange::Cancel(name)));
            continue;
        };
        // The event's tenant selects its sequence when it fires.
        let key = with_tenant_prefix(aggregate_id, &event.headers).into_owned();
        let NewEvent { aggregate_id, schema_version, payload, headers, .. } = event;
        let (aggregate_type, event_type) = (aggregate.to_owned(), event.event_type.to_owned());
        let timer =
            NewTimer { name, due_at, aggregate_type, aggregate_id, event_type, schema_version, payload, headers };
        changes.push((Owner::new(aggregate, sequence_name, key), TimerChange::Schedule(Box::new(timer))));
    }
    Ok(changes)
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
pub(super) fn check_may_append<C: OutboxConnection>(db: &C, aggregate: &'static str) -> Result<(), SaveError> {
    match db.connection_kind() {
        ConnectionKind::Tx(tx) if tx.refuses_appends() => Err(SaveError::InProjection { aggregate }),
        _ => Ok(()),
    }
}

pub(super) async fn append_events(
    aggregate: &'static str,
    tx: ConnectionRef<'_>,
    new_events: &[NewEvent],
) -> Result<Vec<StoredEvent>, SaveFailure> {
    let sequences =
        append(&tx, new_events).await.map_err(|source| append_failure(aggregate, tx, new_events, source))?;
    Ok(stored_events(new_events, sequences))
}

fn append_failure(aggregate: &'static str, tx: ConnectionRef<'_>, events: &[NewEvent], source: DbErr) -> SaveFailure {
    let is_duplicate = is_duplicate_event(tx.get_database_backend(), &source);
    SaveFailure::from_append(aggregate, source, events.first().filter(|_| is_duplicate).map(|event| event.event_id))
}

fn stored_events(events: &[NewEvent], sequences: impl IntoIterator<Item = i64>) -> Vec<StoredEvent> {
    let stored = events.iter().zip(sequences);
    stored.map(|(event, aggregate_sequence)| StoredEvent { event_id: event.event_id, aggregate_sequence }).collect()
}
