//! Finds the changes that were committed without an event. This does nothing unless a `TestService` exists. Its journal
//! also holds the records of `children/deleted.rs` and `changes/unexplained.rs`.
//!
//! A method that changes a column and forgets `emit` leaves every reader behind. The event may come from an earlier or
//! a later call in the same transaction, and that transaction may roll back. Writes therefore only add entries to a
//! journal, which the service evaluates when it settles. Like the clock, the journal belongs to a Tokio runtime, so it
//! covers spawned tasks and every pool.
//!
//! A plain `DatabaseTransaction` has no identity, and its end cannot be observed. To never fail correct code, all such
//! transactions between two evaluations count as one. Its change is reported only if the database has the rows that the
//! save left, and no later event of the aggregate can explain them.

use std::{
    collections::{HashMap, HashSet},
    fmt, mem,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak},
};

use sea_orm::{ConnectionTrait as _, DatabaseConnection, sea_query::ValueTuple};
use tokio::runtime::{Handle, Id};
use uuid::Uuid;

use super::{
    ConnectionKind,
    change::{Change, Operation},
    changes::{diff::Transition, list::TrackedColumn},
    children::{
        changed_fields,
        deleted::{DeletedChildren, SavedChildren},
        relation::Table,
    },
    entity::ActiveRow,
    error::{SaveError, WriteError},
    state::State,
    untyped::Node,
};
use crate::{
    db::{ChildKeys, Scope, Tx},
    store::outbox::append::NewEvent,
};

#[derive(Default)]
struct Entries {
    writes: Mutex<Vec<Entry>>,
    children: Mutex<DeletedChildren>,
    changes: Mutex<Vec<RecordedChange>>,
}

/// The write of a change event, which may have rolled back.
#[derive(Clone)]
pub(super) struct RecordedChange {
    pub(super) event_id: Uuid,
    pub(super) table: &'static Table,
    pub(super) id: String,
    pub(super) transition: Transition,
}

static JOURNALS: OnceLock<Mutex<HashMap<Id, Weak<Entries>>>> = OnceLock::new();

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One write of one aggregate.
struct Entry {
    aggregate: &'static str,
    id: String,
    transaction: Transaction,
    /// `None` for an event, a scheduled timer, an erasure or an insert, each of which covers its whole transaction.
    change: Option<Uncovered>,
}

enum Transaction {
    /// A save on a pool, which has committed.
    Own,
    Tx(Scope),
    Plain,
}

impl Transaction {
    fn of(db: ConnectionKind<'_>) -> Self {
        match db {
            ConnectionKind::Pool(_) => Self::Own,
            ConnectionKind::Tx(tx) => Self::Tx(tx.scope().clone()),
            ConnectionKind::Transaction(_) | ConnectionKind::NotCancelSafe(_) => Self::Plain,
        }
    }
}

/// A save or delete that had no event of its own.
struct Uncovered {
    table: &'static Table,
    key: ValueTuple,
    /// The entries that `silent(…)` would need.
    names: Vec<String>,
    /// `None` after a delete.
    stored: Option<Node>,
}

impl Uncovered {
    /// Returns whether the write is visible. A database without the aggregate's tables has no say.
    async fn is_committed(&self, databases: &[&DatabaseConnection]) -> bool {
        let mut found = Vec::new();
        for db in databases {
            found.extend(self.read(db).await.ok());
        }
        found.contains(&self.stored) && (self.stored.is_some() || found.iter().all(Option::is_none))
    }

    async fn read(&self, db: &DatabaseConnection) -> Result<Option<Node>, WriteError> {
        let entity = self.table.entity;
        let Some(row) = db.query_one(&entity.select_by_key(self.key.clone())).await? else { return Ok(None) };
        Ok(Some(self.table.load_one(entity.decode(&row)?, db, false).await?))
    }
}

/// Records the writes on a runtime, until its last handle is dropped.
pub(crate) struct Journal(Arc<Entries>);

impl Journal {
    pub(crate) fn install() -> Self {
        let mut journals = lock(JOURNALS.get_or_init(Mutex::default));
        journals.retain(|_, entries| entries.strong_count() > 0);
        let shared = journals.entry(Handle::current().id()).or_default();
        let entries = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&entries);
        Self(entries)
    }

    fn current() -> Option<Self> {
        // A process that has never had a journal takes no lock.
        let journals = JOURNALS.get()?;
        let runtime = Handle::try_current().ok()?.id();
        lock(journals).get(&runtime)?.upgrade().map(Self)
    }

    fn push(&self, db: ConnectionKind<'_>, aggregate: &'static str, id: &str, change: Option<Uncovered>) {
        lock(&self.0.writes).push(Entry { aggregate, id: id.to_owned(), transaction: Transaction::of(db), change });
    }

    /// Returns the changes without an event that have been committed since the last call, oldest first.
    pub(crate) async fn take(&self, databases: &[&DatabaseConnection]) -> Vec<MissingEvent> {
        let entries = self.take_ended();
        let mut covered_in_tx = HashSet::new();
        let mut covered_in_plain = HashSet::new();
        for Entry { aggregate, id, transaction, .. } in entries.iter().filter(|entry| entry.change.is_none()) {
            match transaction {
                Transaction::Own => {}
                Transaction::Tx(scope) => _ = covered_in_tx.insert((aggregate, id, scope.committed_transaction())),
                Transaction::Plain => _ = covered_in_plain.insert((aggregate, id)),
            }
        }
        let mut missing = Vec::new();
        for Entry { aggregate, id, transaction, change } in entries.iter().rev() {
            let Some(change) = change else {
                // After a rollback, this later write may have stored the same values.
                covered_in_plain.insert((aggregate, id));
                continue;
            };
            let is_missing = match transaction {
                Transaction::Own => true,
                Transaction::Tx(scope) => !covered_in_tx.contains(&(aggregate, id, scope.committed_transaction())),
                Transaction::Plain => {
                    !covered_in_plain.contains(&(aggregate, id)) && change.is_committed(databases).await
                }
            };
            if is_missing {
                let is_delete = change.stored.is_none();
                let (names, is_tracked) = (change.names.clone(), change.table.is_tracked());
                missing.push(MissingEvent { aggregate, id: id.clone(), names, is_delete, is_tracked });
            }
        }
        missing.reverse();
        missing
    }

    /// Returns the writes of all change events, oldest first.
    pub(super) fn changes(&self) -> Vec<RecordedChange> {
        lock(&self.0.changes).clone()
    }

    /// Returns the error for a child that two transactions have moved to another parent since the last call.
    pub(crate) async fn take_reparenting(&self, databases: &[&DatabaseConnection]) -> Option<SaveError> {
        let reinserted = lock(&self.0.children).take_reinserted();
        for child in reinserted {
            if child.is_reparenting(databases).await {
                return Some(SaveError::child_reparented(child.aggregate, child.table.name));
            }
        }
        None
    }

    /// Leaves the entries of each `Tx` that has not committed, because it may still do so.
    fn take_ended(&self) -> Vec<Entry> {
        let mut entries = lock(&self.0.writes);
        let (open, ended) = mem::take(&mut *entries).into_iter().partition(
            |entry| matches!(&entry.transaction, Transaction::Tx(scope) if scope.committed_transaction().is_none()),
        );
        *entries = open;
        ended
    }
}

/// Records an event, a scheduled timer or an erasure. Call this before the write, whose failure prevents the commit.
pub(super) fn cover(db: ConnectionKind<'_>, aggregate: &'static str, id: &str) {
    if let Some(journal) = Journal::current() {
        journal.push(db, aggregate, id, None);
    }
}

pub(super) fn record_change(table: &'static Table, event: &NewEvent, transition: &Transition) {
    if let Some(journal) = Journal::current() {
        let (event_id, id) = (event.event_id, event.aggregate_id.clone());
        lock(&journal.0.changes).push(RecordedChange { event_id, table, id, transition: transition.clone() });
    }
}

/// Records the successful write of the `given` active model.
pub(super) fn record_active_model(
    db: ConnectionKind<'_>,
    table: &'static Table,
    id: &str,
    given: &ActiveRow,
    transition: &Transition,
) {
    let (Some(journal), Some(after), Ok((columns, _))) = (Journal::current(), &transition.after, table.parts()) else {
        return;
    };
    let Some(before) = &transition.before else { return journal.push(db, table.aggregate, id, None) };
    // As in a save, the version and the values of hooks and triggers are exempt.
    let mut assigned = before.clone();
    for column in columns.indices().filter(|&column| given.value(column).is_set() && table.version != Some(column)) {
        // Cannot fail, because the value comes from the same field.
        let _ = assigned.set(column, after.get(column));
    }
    let names = unlisted(table, changed_fields::find(columns, &[(before, &assigned)], &[], table.silent));
    if !names.is_empty() {
        let stored = Some(Node { row: after.clone(), children: Vec::new() });
        journal.push(db, table.aggregate, id, Some(Uncovered { table, key: after.key(), names, stored }));
    }
}

/// Removes the fields that a change event covers.
fn unlisted(table: &Table, mut names: Vec<String>) -> Vec<String> {
    let Ok((columns, _)) = table.parts() else { return names };
    let field_of = |column: &TrackedColumn| columns.field_name(column.index);
    let listed: Vec<_> = table.changes.iter().filter_map(field_of).collect();
    names.retain(|name| listed.iter().all(|field| field != name.trim_start_matches("r#")));
    names
}

/// Records the children that a successful save has deleted and inserted. A projection can rebuild any row that it loses.
pub(super) fn record_children(db: ConnectionKind<'_>, table: &Table, keys: &ChildKeys) {
    if let Some(journal) = Journal::current()
        && !(keys.deleted.is_empty() && keys.inserted.is_empty())
        && !db.as_tx().is_some_and(Tx::refuses_appends)
    {
        let counted = table.descendants().into_iter().filter(|relation| relation.is_auto_increment());
        let counted = counted.map(|relation| relation.writer().entity.table()).collect();
        let scope = db.as_tx().map(|tx| tx.scope().clone());
        lock(&journal.0.children).record(SavedChildren {
            aggregate: table.aggregate,
            scope,
            keys: keys.clone(),
            counted,
        });
    }
}

/// The save or delete of one root, as it was before the write.
pub(super) struct Observed {
    journal: Journal,
    change: Option<Uncovered>,
    aggregate: &'static str,
}

impl Observed {
    /// Returns `None` if the write neither needs an event nor covers another write.
    pub(super) fn new(state: &State, change: &Change, operation: Operation, db: ConnectionKind<'_>) -> Option<Self> {
        let journal = Journal::current()?;
        // A projection cannot emit events.
        if db.as_tx().is_some_and(Tx::refuses_appends) {
            return None;
        }
        let table = state.table();
        let aggregate = table.aggregate;
        // A cancelled timer tells no reader anything, and often accompanies the event that was forgotten.
        if state.queue().all_events().next().is_some() || state.loaded().is_none() {
            return Some(Self { journal, change: None, aggregate });
        }
        let names = match operation {
            Operation::Save => unlisted(table, change.changed_fields()),
            Operation::Delete if table.has_silent_deletes || table.is_tracked() => Vec::new(),
            Operation::Delete => vec!["delete".to_owned()],
        };
        if names.is_empty() {
            return None;
        }
        let change = Uncovered { table, key: change.given.key(), names, stored: None };
        Some(Self { journal, change: Some(change), aggregate })
    }

    /// Records that the write has succeeded. `stored` is `None` for a delete.
    pub(super) fn record(self, db: ConnectionKind<'_>, id: &str, stored: Option<&Node>) {
        let change = self.change.map(|change| Uncovered { stored: stored.cloned(), ..change });
        self.journal.push(db, self.aggregate, id, change);
    }
}

/// A committed change of an aggregate that no reader can learn of.
pub(crate) struct MissingEvent {
    aggregate: &'static str,
    id: String,
    names: Vec<String>,
    is_delete: bool,
    is_tracked: bool,
}

impl fmt::Display for MissingEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { aggregate, id, names, is_delete, is_tracked } = self;
        if *is_delete {
            write!(f, "`{aggregate}` {id} was deleted without an event; call `emit` before `delete`")?;
        } else {
            let fields = names.join("`, `");
            write!(f, "`{aggregate}` {id} changed `{fields}` without an event; call `emit` where it is changed")?;
        }
        if *is_tracked {
            f.write_str(", list each column in `changes`")?;
        }
        write!(f, ", or add `silent({})` to its `#[aggregate]` if no reader depends on this", names.join(", "))
    }
}
