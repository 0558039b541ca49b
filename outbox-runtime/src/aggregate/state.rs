//! The state that each root keeps between saves.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use uuid::Uuid;

use super::{
    children::relation::Table,
    columns::Columns,
    key,
    pending::{PendingEvent, PendingTimer, Queue},
    placeholder::is_generated_key,
    untyped::{Node, UntypedRow},
};
use crate::db::{CommitBlocker, Enclosing, Scope, TableId, Tx, Unsaved};

/// The rows and the state of a root that has just been read.
pub(super) struct Loaded {
    pub(super) node: Arc<Node>,
    pub(super) state: State,
}

impl Loaded {
    /// `locked_in` is the transaction that has read the row under a lock.
    pub(super) fn new(table: &'static Table, node: Node, locked_in: Option<&Tx>) -> Self {
        let node = Arc::new(node);
        let mut state = State::new(table);
        state.loaded = Some(Arc::clone(&node));
        if let (Some(tx), Some(row)) = (locked_in, state.row_id()) {
            state.access = Access::locked(tx, tx.writes().write_count(&row));
            state.unsaved = Arc::downgrade(tx.unsaved());
        }
        Self { node, state }
    }

    /// Like [`Self::new`], for a row that a group has locked. Its events block `unsaved`.
    pub(super) fn in_group(table: &'static Table, node: Node, unsaved: &Arc<Unsaved>) -> Self {
        let mut loaded = Self::new(table, node, None);
        loaded.state.unsaved = Arc::downgrade(unsaved);
        loaded
    }
}

/// The persistence state and unsaved events of a root.
#[derive(Clone)]
pub struct State {
    table: &'static Table,
    /// The row that was passed to `new`, if the aggregate lists `generated` columns.
    initial: Option<UntypedRow>,
    /// The row and its children, as the database last returned them. `None` until the row is inserted.
    loaded: Option<Arc<Node>>,
    access: Access,
    /// Belongs to the [`Tx`] that last read or saved the row.
    unsaved: Weak<Unsaved>,
    /// The entries in `unsaved` for the queued events and timers. A clone of the root shares them.
    blockers: Vec<Arc<CommitBlocker>>,
    /// Like `blockers`, for changes that were queued while the root belonged to no [`Tx`]. They only block a transaction
    /// in which the root is dropped, and any attempt to save releases them.
    drop_blockers: Vec<Arc<CommitBlocker>>,
    expected_version: Option<i128>,
    is_deleted: bool,
    /// The status of the transaction that last saved or deleted the root.
    commit_status: CommitStatus,
    queue: Queue,
    /// Whether a timer was queued after the last event, so that a header belongs to it.
    is_timer_last: bool,
}

/// How the loaded copy was obtained.
#[derive(Clone)]
enum Access {
    /// Without a lock, so the children may be newer than the row.
    Read,
    /// Under a lock of this transaction or savepoint, after this many writes of the row by roots and this many
    /// statements.
    Locked { scope: Scope, writes: u64, statements: u64 },
    /// Outside a [`Tx`], so any lock may have ended.
    Untracked,
}

impl Access {
    fn locked(tx: &Tx, writes: u64) -> Self {
        Self::Locked { scope: tx.scope().clone(), writes, statements: tx.writes().statements() }
    }
}

/// The status of the transaction at the time a save returned.
#[derive(Clone, Debug)]
pub(super) enum CommitStatus {
    Committed,
    /// The save joined a [`Tx`](crate::Tx), whose scope records a later commit.
    Pending(Scope),
    /// The save joined a `DatabaseTransaction`, whose outcome cannot be observed.
    Unknown,
}

impl State {
    pub(super) fn new(table: &'static Table) -> Self {
        Self {
            table,
            initial: None,
            loaded: None,
            access: Access::Untracked,
            unsaved: Weak::new(),
            blockers: Vec::new(),
            drop_blockers: Vec::new(),
            expected_version: None,
            is_deleted: false,
            commit_status: CommitStatus::Committed,
            queue: Queue::default(),
            is_timer_last: false,
        }
    }

    pub(super) fn table(&self) -> &'static Table {
        self.table
    }

    pub(super) fn set_initial(&mut self, row: UntypedRow) {
        self.initial = Some(row);
    }

    pub(super) fn set_loaded(&mut self, stored: Node) {
        self.loaded = Some(Arc::new(stored));
        self.initial = None;
        self.expected_version = None;
    }

    /// Returns the unsaved events in the order they were emitted.
    pub fn pending(&self) -> &[PendingEvent] {
        &self.queue.events
    }

    pub(super) fn push_event(&mut self, event: PendingEvent) {
        self.is_timer_last = false;
        self.queue.events.push(event);
        self.block_commit();
    }

    fn block_commit(&mut self) {
        let blocker = Arc::new(CommitBlocker::new(self.table.aggregate, self.row_id().map(|(_, id)| id)));
        if let Some(unsaved) = self.unsaved.upgrade() {
            unsaved.block_commit(&blocker);
            self.blockers.push(blocker);
        } else {
            self.drop_blockers.push(blocker);
        }
    }

    /// Stops the queued events and timers from preventing a commit, also in clones of the root.
    pub(super) fn unblock_commit(&mut self) {
        self.blockers.drain(..).for_each(|blocker| blocker.release());
    }

    /// Treats the events and timers as queued in the innermost savepoint, so that its rollback forgets them.
    pub(super) fn move_to_savepoint(&mut self) {
        if let Some(unsaved) = self.unsaved.upgrade() {
            self.blockers.iter().for_each(|blocker| unsaved.move_to_end(blocker));
        }
    }

    /// Returns whether any event or timer change is queued.
    pub(super) fn has_pending(&self) -> bool {
        !self.queue.events.is_empty() || !self.queue.timers.is_empty()
    }

    pub(super) fn queue(&self) -> &Queue {
        &self.queue
    }

    #[cfg(feature = "testing")]
    pub(super) fn restore(&mut self, queue: Queue) {
        self.queue = queue;
    }

    /// Returns the columns that the insert of `row` leaves to the database.
    pub(super) fn omitted(&self, columns: &Columns, row: &UntypedRow) -> Vec<usize> {
        let mut omitted = if self.loaded.is_none() { columns.omitted(row) } else { Vec::new() };
        // A method that replaces one placeholder with another has copied it, as in `self.number = self.id`.
        if let Some(initial) = &self.initial {
            omitted.retain(|&column| {
                let first = initial.get(column);
                columns.key.contains(&column) || first == row.get(column) || !is_generated_key(&first)
            });
        }
        omitted
    }

    /// Returns the unsaved changes to timers, with at most one per name.
    pub fn timers(&self) -> &[PendingTimer] {
        &self.queue.timers
    }

    /// Queues the cancellation of a timer.
    pub fn cancel_timer(&mut self, name: &str) {
        self.push_timer(PendingTimer::cancelled(name));
    }

    pub(super) fn push_timer(&mut self, timer: PendingTimer) {
        self.is_timer_last = true;
        self.queue.push_timer(timer);
        self.block_commit();
    }

    /// Sets a custom header on the last unsaved event. Logs a warning if there is none.
    pub fn set_header(&mut self, name: String, value: String) {
        if let Some(event) =
            self.queue.timers.last_mut().filter(|_| self.is_timer_last).and_then(PendingTimer::event_mut)
        {
            event.set_header(name, value);
        } else if let Some(event) = self.queue.events.last_mut() {
            event.set_header(name, value);
        } else {
            tracing::warn!(header = name, "header ignored because there is no unsaved event; call `emit` first");
        }
    }

    /// Removes an unsaved event. Returns `false` if no unsaved event has this ID.
    pub fn retract(&mut self, event_id: Uuid) -> bool {
        let before = self.queue.events.len();
        self.queue.events.retain(|event| event.event_id() != event_id);
        if !self.has_pending() {
            self.clear();
        }
        self.queue.events.len() < before
    }

    /// Removes all unsaved events and timers.
    pub fn clear(&mut self) {
        self.queue.clear();
        // A clone that has the same events must still be saved or discarded.
        let blockers = self.blockers.drain(..).chain(self.drop_blockers.drain(..));
        blockers.filter_map(Arc::into_inner).for_each(|blocker| blocker.release());
    }

    /// Makes the next save or delete fail unless the root was loaded with `version`.
    pub fn expect_version(&mut self, version: i128) {
        self.expected_version = Some(version);
    }

    pub(super) fn expected_version(&self) -> Option<i128> {
        self.expected_version
    }

    pub(super) fn loaded(&self) -> Option<&Arc<Node>> {
        self.loaded.as_ref()
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.is_deleted
    }

    /// Returns the table and encoded key of a stored row.
    pub(super) fn row_id(&self) -> Option<(TableId, String)> {
        let (table, key) = self.loaded.as_ref()?.row.id();
        Some((table, key::encode(self.table.aggregate, key).ok()?))
    }

    /// Records that the row was read without a lock, in `tx` or on another connection.
    pub(super) fn mark_unlocked_read(&mut self, tx: Option<&Tx>) {
        self.access = Access::Read;
        self.report_to(tx);
    }

    fn report_to(&mut self, tx: Option<&Tx>) {
        self.unsaved = tx.map(|tx| Arc::downgrade(tx.unsaved())).unwrap_or_default();
    }

    /// Returns whether a save in `tx` must compare the loaded copy with the tables.
    pub(super) fn may_be_stale(&self, tx: Option<&Tx>) -> bool {
        // A version does not cover a child that two roots share.
        let relies_on_lock = self.table.version.is_none() || self.table.has_shared_children;
        matches!(self.access, Access::Read) || (relies_on_lock && !tx.is_some_and(|tx| self.is_current_in(tx)))
    }

    /// Returns whether `tx` has run no statement since it loaded or saved the root.
    pub(super) fn is_last_statement_of(&self, tx: &Tx) -> bool {
        let Access::Locked { scope, statements, .. } = &self.access else { return false };
        scope.is_same(tx.scope()) && *statements == tx.writes().statements()
    }

    /// Returns whether the row was read in `tx` without a lock, so that a retry reads it again.
    pub(super) fn is_unlocked_read_in(&self, tx: &Tx) -> bool {
        matches!(self.access, Access::Read) && self.unsaved.as_ptr() == Arc::as_ptr(tx.unsaved())
    }

    /// Returns whether `tx` holds the row's lock, but has since written the row through another root.
    pub(super) fn is_superseded_in(&self, tx: &Tx) -> bool {
        matches!(&self.access, Access::Locked { scope, .. } if scope.is_same(tx.scope())) && !self.is_current_in(tx)
    }

    /// Returns whether `tx` has held the row's lock since the row was read, and no other root has written it.
    pub(super) fn is_current_in(&self, tx: &Tx) -> bool {
        let Access::Locked { scope, writes, .. } = &self.access else { return false };
        scope.is_same(tx.scope()) && self.row_id().is_some_and(|row| tx.writes().write_count(&row) == *writes)
    }

    /// Returns whether the last save, if any, has committed or belongs to the `current` transaction.
    pub(super) fn is_visible(&self, current: Option<&Scope>) -> bool {
        match &self.commit_status {
            CommitStatus::Committed => true,
            CommitStatus::Pending(scope) => {
                scope.is_committed() || current.is_some_and(|current| current.is_same(scope))
            }
            CommitStatus::Unknown => false,
        }
    }

    pub(super) fn mark_save_attempted(&mut self) {
        self.drop_blockers.drain(..).for_each(|blocker| blocker.release());
    }

    /// Records a successful save and clears the pending events. Other roots of the row are no longer current in `tx`.
    pub(super) fn mark_saved(&mut self, commit_status: CommitStatus, tx: Option<&Tx>) {
        self.unblock_commit();
        self.clear();
        self.report_to(tx);
        self.commit_status = commit_status;
        let lock = |tx: &Tx| Some(Access::locked(tx, tx.writes().record_write(self.row_id()?)));
        self.access = tx.and_then(lock).unwrap_or(Access::Untracked);
    }

    pub(super) fn mark_deleted(&mut self, commit_status: CommitStatus, tx: Option<&Tx>) {
        self.mark_saved(commit_status, tx);
        self.is_deleted = true;
    }
}

impl fmt::Debug for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RootState")
            .field("is_new", &self.loaded.is_none())
            .field("is_deleted", &self.is_deleted)
            .field("commit_status", &self.commit_status)
            .field("pending", &self.queue.events)
            .finish_non_exhaustive()
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.drop_blockers.retain(|blocker| !blocker.is_released());
        if self.drop_blockers.is_empty() || std::thread::panicking() {
            return;
        }
        if let Some(transaction) = Enclosing::current() {
            self.drop_blockers.iter().for_each(|blocker| transaction.unsaved().block_commit(blocker));
        } else {
            tracing::warn!(
                events = ?self.queue.events,
                timers = ?self.queue.timers,
                "aggregate root dropped with unsaved events; call `save` or `discard`"
            );
        }
    }
}
