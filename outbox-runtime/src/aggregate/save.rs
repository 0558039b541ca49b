//! Saves and deletes roots together with their pending events.

use std::{collections::HashSet, ops::Deref};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use sha2::{Digest as _, Sha256};
use tracing::Instrument as _;

#[cfg(feature = "testing")]
use super::missing_events::Observed;
use super::{
    ConnectionKind, OutboxConnection,
    bulk::{connection::RowConnection, seat::Seat},
    change::{Change, Operation},
    children::relation::Table,
    error::SaveError,
    group::Call,
    key,
    outgoing::{
        self, Outgoing, Receipt, StoredEvent, build_changed, build_events, build_timers, check_may_append,
        check_tenant, timer_owner,
    },
    pages::write_rows,
    root::{Aggregate, AnyRoot},
    save_transaction::{self, EventIds, SaveFailure},
    state::{CommitStatus, State},
    untyped::Node,
};
use crate::{
    db::{ChildKeys, ConnectionRef, Tx, check_not_nested},
    store::outbox::{append::lock_shared_sequence, timers::TimerChange},
    telemetry::span,
};

/// The result of a save or delete. Dereferences to the saved model.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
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
    fn new(aggregate_id: String, Receipt { events, cancelled_timers }: Receipt) -> Self {
        Self { model: (), aggregate_id, events, cancelled_timers, returned: () }
    }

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
    let state = root.state();
    let call = Call::start(db, state.table(), &|| Some(state.loaded()?.row.key()));
    let (Some(call), ConnectionKind::Pool(pool)) = (call, db) else { return save_alone(root, db) };
    Box::pin(async move {
        if call.should_share() {
            let seat = Seat::default();
            let rows = RowConnection::seated(&seat, ConnectionRef::pool(pool));
            let root = &mut *root;
            let work = async move { Save::for_group(root, pool, false)?.write_in_group(rows).await };
            if let Some((save, receipt)) = call.share(&seat, Box::pin(work)).await? {
                return save.finish_in_group(receipt, pool);
            }
        }
        call.alone(save_alone(root, db)).await
    })
}

fn save_alone<'a>(root: &'a mut dyn AnyRoot, db: ConnectionKind<'a>) -> SaveFuture<'a, Saved<()>> {
    let aggregate = root.state().table().aggregate;
    let saved = save_roots(vec![root], db);
    Box::pin(async move { saved.await?.pop().ok_or(SaveError::NotFound { aggregate }) })
}

/// Saves several roots of the same type in one transaction and appends their events as one batch.
///
/// Rows are locked in a consistent key order, so that concurrent calls do not deadlock. The results are in the same
/// order as `roots`.
///
/// The first root is written alone. If its hooks send no SQL and the tables have no triggers, the others share
/// statements, in pages of 8 to 512 roots. From a root that fails, or whose hook does send SQL, the rest are written
/// singly. That hook is then cancelled and runs again. If the page was already written, it is undone first, and all of
/// its hooks run again.
///
/// # Errors
///
/// Returns a [`SaveError`] if any root cannot be saved. The save is atomic, and every root keeps its events on error.
///
/// # Examples
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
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
fn save_roots<'a>(roots: Vec<&'a mut dyn AnyRoot>, db: ConnectionKind<'a>) -> SaveFuture<'a, Vec<Saved<()>>> {
    Box::pin(async move {
        let Some(table) = roots.first().map(|root| root.state().table()) else { return Ok(Vec::new()) };
        let mut save = Save::prepare(table, roots, db)?;
        let events = EventIds::of(save.states().into_iter().map(State::pending)).with_changes(table);
        let (span, joined, writing) = (save.span(), db.as_tx(), &mut save);
        let work = async move |tx: ConnectionRef<'_>| writing.write(joined, tx).await;
        match save_transaction::run(table.aggregate, db, events, work).instrument(span).await {
            Ok((receipts, commit_status)) => Ok(save.finish(receipts, &commit_status, db)),
            Err(error) => Err(classify_conflict(error, &save.states(), db)),
        }
    })
}

/// The save of some roots, which changes them only once it has succeeded.
pub(super) struct Save<'a> {
    table: &'static Table,
    roots: Vec<&'a mut dyn AnyRoot>,
    changes: Vec<Change>,
    child_keys: ChildKeys,
    #[cfg(feature = "testing")]
    observed: Vec<Option<Observed>>,
    /// The stored rows and the ID of each root.
    written: Vec<(Node, String)>,
}

impl<'a> Save<'a> {
    /// Runs the checks that need no SQL.
    fn prepare(
        table: &'static Table,
        mut roots: Vec<&'a mut dyn AnyRoot>,
        db: ConnectionKind<'_>,
    ) -> Result<Self, SaveError> {
        // An invalid root ends the preparation, but the attempt covers the later ones too.
        for root in &mut roots {
            root.state_mut().mark_save_attempted();
        }
        let changes =
            roots.iter_mut().map(|root| prepare(*root, Operation::Save, db)).collect::<Result<Vec<_>, _>>()?;
        let states: Vec<_> = roots.iter().map(|root| root.state()).collect();
        check_distinct(table.aggregate, &states)?;
        let child_keys = check_reparenting(table.aggregate, &changes, db)?;
        // A child from another aggregate also has stored values, but needs the previous error's remedy.
        changes.iter().try_for_each(Change::check_values)?;
        Ok(Self {
            #[cfg(feature = "testing")]
            observed: states
                .iter()
                .zip(&changes)
                .map(|(state, change)| Observed::new(state, change, Operation::Save, db))
                .collect(),
            table,
            roots,
            changes,
            child_keys,
            written: Vec::new(),
        })
    }

    fn states(&self) -> Vec<&State> {
        self.roots.iter().map(|root| root.state()).collect()
    }

    fn span(&self) -> tracing::Span {
        span::save(self.table.aggregate, self.roots.iter().map(|root| root.state().pending().len()).sum())
    }

    /// Writes all rows, and then all events and timers. `joined` is the caller's transaction.
    fn write<'t>(
        &'t mut self,
        joined: Option<&'t Tx>,
        tx: ConnectionRef<'t>,
    ) -> BoxFuture<'t, Result<Vec<Receipt>, SaveFailure>> {
        Box::pin(async move {
            let &Table { aggregate, sequence_name, .. } = self.table;
            lock_shared_sequence(&tx, sequence_name).await.map_err(|source| SaveError::Db { aggregate, source })?;
            let stored = write_rows(self.table, &mut self.changes, tx).await?;
            let outgoing = self.collect(stored, joined)?;
            #[cfg(feature = "testing")]
            for Outgoing { timers, .. } in &outgoing {
                let raced = super::races::run(tx, timers).await;
                raced.map_err(|source| SaveFailure::from_append(aggregate, source, None))?;
            }
            outgoing::store(aggregate, tx, outgoing).await
        })
    }

    /// Keeps the `stored` rows of each root, and builds its events and timers.
    fn collect(&mut self, stored: Vec<Node>, joined: Option<&Tx>) -> Result<Vec<Outgoing>, SaveError> {
        let table @ &Table { aggregate, sequence_name, .. } = self.table;
        let mut outgoing = Vec::with_capacity(stored.len());
        for ((root, change), stored) in self.roots.iter().zip(&self.changes).zip(stored) {
            let aggregate_id = key::encode(aggregate, stored.row.key())?;
            let queue = root.state().queue();
            let resolved = change.resolve(queue, &stored.row)?;
            let queue = resolved.as_ref().unwrap_or(queue);
            let mut events = build_events(aggregate, sequence_name, &queue.events, &aggregate_id)?;
            events.extend(build_changed(table, &change.transition, &aggregate_id, joined)?);
            let timers = build_timers(aggregate, sequence_name, &queue.timers, &aggregate_id)?;
            outgoing.push(Outgoing { events, timers });
            self.written.push((stored, aggregate_id));
        }
        Ok(outgoing)
    }

    /// Gives the roots their stored rows, and clears their events.
    fn finish(self, receipts: Vec<Receipt>, commit_status: &CommitStatus, db: ConnectionKind<'_>) -> Vec<Saved<()>> {
        remember_child_keys(self.table, self.child_keys, db);
        #[cfg(feature = "testing")]
        for (observed, (stored, aggregate_id)) in self.observed.into_iter().zip(&self.written) {
            if let Some(observed) = observed {
                observed.record(db, aggregate_id, Some(stored));
            }
        }
        let mut results = Vec::with_capacity(self.roots.len());
        for ((root, (stored, aggregate_id)), receipt) in self.roots.into_iter().zip(self.written).zip(receipts) {
            root.refresh(stored);
            root.state_mut().mark_saved(commit_status.clone(), db.as_tx());
            results.push(Saved::new(aggregate_id, receipt));
        }
        // The hook or trigger of a later root may have changed an earlier one after it was read back.
        if let Some(tx) = db.as_tx().filter(|_| results.len() > 1) {
            tx.writes().record_statement();
        }
        results
    }

    /// Prepares a save in a group. `is_locked` is set if the root was loaded in it. Errors are left to the next attempt.
    pub(super) fn for_group(root: &'a mut dyn AnyRoot, pool: &DatabaseConnection, is_locked: bool) -> Option<Self> {
        let mut save = Self::prepare(root.state().table(), vec![root], ConnectionKind::Pool(pool)).ok()?;
        if is_locked {
            save.changes.iter_mut().for_each(Change::mark_locked);
        }
        Some(save)
    }

    /// Writes the rows of the only root, and returns the rest for the group to store.
    pub(super) async fn write_in_group(mut self, rows: RowConnection<'_>) -> Option<(Self, Outgoing)> {
        let span = self.span();
        let stored = self.changes.first_mut()?.write_on_seat(rows).instrument(span).await?;
        let outgoing = self.collect(vec![stored], None).ok()?.pop()?;
        Some((self, outgoing))
    }

    pub(super) fn finish_in_group(self, receipt: Receipt, pool: &DatabaseConnection) -> Result<Saved<()>, SaveError> {
        let aggregate = self.table.aggregate;
        let mut saved = self.finish(vec![receipt], &CommitStatus::Committed, ConnectionKind::Pool(pool));
        saved.pop().ok_or(SaveError::NotFound { aggregate })
    }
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
            let receipt = outgoing::store(aggregate, tx, vec![Outgoing { events: new_events, timers }]).await?.pop();
            Ok(Saved::new(id.to_owned(), receipt.unwrap_or_default()))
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
