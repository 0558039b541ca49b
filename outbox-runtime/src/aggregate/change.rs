//! Determines how a root differs from its rows, and writes the difference.
//!
//! The save's own triggers and hooks can change the rows too, so it reads them back if there may be any.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sea_orm::{ConnectionTrait as _, DbBackend};

use super::{
    ConnectionKind,
    bulk::{
        connection::RowConnection,
        hooks::{RowWrite, write_all, write_one},
        request::Action,
    },
    changes::diff::Transition,
    children::{
        ignored,
        plan::Plan,
        relation::Table,
        reparenting,
        write::{release_children, write, written_rows},
    },
    columns::DEFAULT_KEY,
    comparison::{Comparison, LoadedCopy},
    entity::ActiveRow,
    error::{SaveError, WriteError},
    pending::Queue,
    placeholder::Placeholders,
    root::AnyRoot,
    row::{Fields, RowWriter, WriteOutcome},
    save_transaction::SaveFailure,
    state::State,
    stored::{Written, WrittenRow},
    untyped::{Node, UntypedRow, integer, integer_like},
};
use crate::db::{ChildKeys, ConnectionRef, Tx};

/// Selects whether a [`Change`] saves or deletes the root and its children.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Save,
    Delete,
}

/// The effects of the earlier roots in a `save_all`.
#[derive(Default)]
pub(super) struct EarlierWrites {
    pub(super) has_written: bool,
    pub(super) has_side_effects: bool,
}

/// The row and children that one save or delete writes.
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Change {
    table: &'static Table,
    writer: RowWriter<'static>,
    /// Only the columns to write are `Set`.
    pub(super) row: ActiveRow,
    pub(super) given: UntypedRow,
    pub(super) plans: Vec<Plan>,
    placeholders: Placeholders,
    loaded: Option<Arc<Node>>,
    comparison: Comparison,
    /// The transaction's last statement has locked and read `loaded`, so neither a hook nor SQL can have changed it.
    is_loaded_exact: bool,
    /// Filled by the write, if the aggregate has `changes(…)`.
    pub(super) transition: Transition,
    /// The root is unchanged and has no events or timers, so a save only checks the row.
    is_empty: bool,
    has_pending: bool,
    /// A mock has no triggers, and would answer an extra query with the result that is meant for the next one.
    pub(super) is_mock: bool,
}

impl Change {
    /// Compares `root` with its loaded copy, and runs the checks that need no SQL.
    pub(super) fn of(
        root: &dyn AnyRoot,
        operation: Operation,
        db: Option<ConnectionKind<'_>>,
    ) -> Result<Self, SaveError> {
        let state = root.state();
        let table = state.table();
        let aggregate = table.aggregate;
        let failed = |error| save_error(aggregate, error);
        let (columns, relations) = table.parts().map_err(failed)?;
        let writer = RowWriter::new(columns, table.entity);
        let node = root.to_node();
        check_key_and_version(&node.row, state)?;
        let loaded = state.loaded().cloned();
        let old = loaded.as_deref();
        if old.is_none() && columns.has_default_key(&node.row) {
            return Err(SaveError::Key { aggregate, problem: DEFAULT_KEY.into() });
        }
        if old.is_none() && columns.has_borrowed_key(&node.row) {
            let problem = "the key is a placeholder, but not auto-incremented; first save the root that it comes \
                           from, or list it in `generated` if it has a default";
            return Err(SaveError::Key { aggregate, problem: problem.into() });
        }
        let omitted = state.omitted(columns, &node.row);
        let row = match old {
            Some(old) => writer.diff(&node.row, Some(&old.row)),
            None => writer.new_row(&node.row, &omitted),
        };
        let row = row.map_err(|source| SaveError::Db { aggregate, source })?;
        writer.check_scale(&row).map_err(failed)?;
        let kept = (operation == Operation::Save).then_some(&node);
        let plans = Plan::of_root(relations, kept, old).map_err(failed)?;

        let mut placeholders = Placeholders::default();
        for &column in &omitted {
            placeholders.insert(&node.row.get(column));
        }
        for plan in &plans {
            plan.collect_placeholders(&mut placeholders);
        }
        state.queue().check(aggregate, &placeholders)?;
        let copy =
            columns.find_copy(&placeholders, &node.row, old.map(|old| &old.row), |column| omitted.contains(&column));
        if let Some(place) = copy.or_else(|| plans.iter().find_map(|plan| plan.find_copy(&placeholders))) {
            return Err(SaveError::placeholder(aggregate, &place));
        }
        let has_pending = state.has_pending();
        let is_mock = db.is_some_and(|db| db.as_tx().map_or_else(|| db.is_mock_connection(), Tx::is_mock));
        let is_empty = old.is_some() && !has_pending && !writer.has_changes(&row) && plans.iter().all(Plan::is_empty);
        let comparison = old.and(db).map_or(Comparison::None, |db| Comparison::of(state, db));
        let is_loaded_exact = is_mock
            || db
                .and_then(ConnectionKind::as_tx)
                .is_some_and(|tx| state.is_last_statement_of(tx) && state.is_visible(None));
        Ok(Self {
            table,
            writer,
            row,
            given: node.row,
            plans,
            placeholders,
            loaded,
            comparison,
            is_loaded_exact,
            transition: Transition::default(),
            is_empty,
            has_pending,
            is_mock,
        })
    }

    /// Fails if the save would lose a value, because it is in an ignored field or in a column that the database owns.
    pub(super) fn check_values(&self) -> Result<(), SaveError> {
        let &Table { aggregate, equality, silent, .. } = self.table;
        let rows = [(&self.given, self.loaded.as_ref().map(|loaded| &loaded.row))];
        let ignored = ignored::find(self.writer, equality, &rows, &self.plans, silent);
        if let Some(path) = ignored.map_err(|source| SaveError::Db { aggregate, source })? {
            return Err(SaveError::ignored(aggregate, &path));
        }
        let is_replaced = |column| self.loaded.is_some() || self.row.value(column).is_not_set();
        match self.writer.columns.find_supplied(is_replaced).or_else(|| self.plans.iter().find_map(Plan::find_supplied))
        {
            Some(problem) => Err(SaveError::Refused(format!("cannot insert aggregate `{aggregate}`: {problem}"))),
            None => Ok(()),
        }
    }

    /// Returns the columns and children that the application has changed in a stored root, unless they are `silent`.
    #[cfg(feature = "testing")]
    pub(super) fn changed_fields(&self) -> Vec<String> {
        let Some(loaded) = &self.loaded else { return Vec::new() };
        let rows = [(&loaded.row, &self.given)];
        super::children::changed_fields::find(self.writer.columns, &rows, &self.plans, self.table.silent)
    }

    /// Returns whether the root is new, and whether children are written. `None` if no hook runs.
    pub(super) fn kind(&self) -> Option<(bool, bool)> {
        (!self.is_empty).then(|| (self.is_new(), self.writes_children()))
    }

    fn is_new(&self) -> bool {
        self.loaded.is_none()
    }

    /// Records that the root was locked and loaded on the seat on which it is now written.
    pub(super) fn mark_locked(&mut self) {
        self.comparison = Comparison::None;
        self.is_loaded_exact = true;
    }

    fn writes_children(&self) -> bool {
        !self.plans.iter().all(Plan::is_empty)
    }

    pub(super) fn collect_child_keys(&self, keys: &mut ChildKeys) {
        reparenting::collect(&self.plans, &[&self.given], keys);
    }

    /// Like [`Self::write`], but leaves any error to a second attempt without a seat.
    pub(super) fn write_on_seat<'a>(&'a mut self, rows: RowConnection<'a>) -> BoxFuture<'a, Option<Node>> {
        Box::pin(async move { self.write(&mut EarlierWrites::default(), rows).await.ok() })
    }

    /// Writes the row and then its children, and returns them as a load would.
    pub(super) async fn write(
        &mut self,
        earlier: &mut EarlierWrites,
        rows: RowConnection<'_>,
    ) -> Result<Node, SaveFailure> {
        let aggregate = self.table.aggregate;
        let has_written = std::mem::replace(&mut earlier.has_written, true);
        let failure = |error| SaveFailure::from_write(aggregate, error, has_written);
        if earlier.has_side_effects && self.comparison == Comparison::None {
            self.comparison = Comparison::Versioned;
        }
        let mut current = self.compare(rows).await.map_err(failure)?;
        // An update of several rows would lock them in any order.
        let must_lock = self.is_empty || (rows.is_seated() && !self.is_new() && !self.is_loaded_exact);
        if current.is_none() && must_lock {
            current = Some(self.with_loaded_children(self.lock(rows).await.map_err(failure)?));
        }
        if let Some(current) = current.take_if(|_| self.is_empty) {
            return Ok(current);
        }
        self.transition.before = self.read_old_values(current.as_ref(), rows).await.map_err(failure)?;
        let outcome = self.write_row(rows).await.map_err(failure)?;
        earlier.has_side_effects |= outcome.has_side_effects && !self.is_mock;
        let partial = |error| SaveFailure::from_write(aggregate, error, true);
        self.write_children(outcome, current, rows).await.map_err(partial)
    }

    /// Returns the stored row for a change event. A version does not reveal plain SQL or a cascade, so it proves nothing.
    async fn read_old_values(
        &self,
        current: Option<&Node>,
        rows: RowConnection<'_>,
    ) -> Result<Option<UntypedRow>, WriteError> {
        let Some(loaded) = self.loaded.as_deref().filter(|_| self.table.is_tracked()) else { return Ok(None) };
        match current.or(self.is_loaded_exact.then_some(loaded)) {
            Some(known) => Ok(Some(known.row.clone())),
            None => Box::pin(self.lock(rows)).await.map(Some),
        }
    }

    /// Fails if an insert would lose a value to a `DEFAULT`. Only the first check of each table sends a query.
    pub(super) async fn check_defaults(&self, rows: RowConnection<'_>) -> Result<(), WriteError> {
        for writer in Plan::inserting(&self.plans).into_iter().chain(self.is_new().then_some(self.writer)) {
            rows.check_defaults(writer).await?;
        }
        Ok(())
    }

    async fn write_row(&self, rows: RowConnection<'_>) -> Result<WriteOutcome, WriteError> {
        self.check_defaults(rows).await?;
        let write = RowWrite::new(self.with_next_version()?, self.version_check());
        let has_triggers = self.table.entity.table().has_triggers(rows.backend(), !self.plans.is_empty());
        let action = if self.is_new() { Action::Insert } else { Action::Update };
        write_one(self.writer, action, write, has_triggers.filter(|_| !self.is_mock), rows).await
    }

    /// Writes the children, and reads the rows that may have changed. `current` has the rows from before the save.
    async fn write_children(
        &mut self,
        outcome: WriteOutcome,
        current: Option<Node>,
        rows: RowConnection<'_>,
    ) -> Result<Node, WriteError> {
        let writes_children = self.writes_children();
        if writes_children {
            write(&mut self.plans, outcome.stored.clone(), rows).await?;
        }
        // A foreign key can pass a hook's change of a referenced column on to the children.
        let may_cascade = self.plans.iter().any(|plan| plan.is_reference_changed(&self.given, &outcome.stored));
        let is_outdated = !self.is_mock && (writes_children || outcome.has_side_effects || may_cascade);
        let is_new = self.loaded.is_none();
        let WriteOutcome { stored, row, .. } =
            if is_outdated { rows.read_back(self.writer, outcome, is_new).await? } else { outcome };
        self.transition.after = self.table.is_tracked().then_some(stored);
        // MySQL cannot report whether the root's table has a trigger.
        if writes_children || is_outdated || (!self.is_mock && rows.backend() == DbBackend::MySql) {
            // Every snapshot includes the children that its own transaction has inserted.
            return rows.read_children(self.table, row, !is_new).await;
        }
        Ok(match current {
            Some(current) => Node { row, children: current.children },
            None => self.with_loaded_children(row),
        })
    }

    fn with_loaded_children(&self, row: UntypedRow) -> Node {
        let children = self.loaded.as_ref().map(|loaded| loaded.children.clone());
        Node { row, children: children.unwrap_or_else(|| vec![Vec::new(); self.plans.len()]) }
    }

    /// Returns the row to write. An update increments its version. An insert keeps it, or uses 1 if it is omitted.
    fn with_next_version(&self) -> Result<ActiveRow, WriteError> {
        let mut row = self.row.duplicate();
        if let Some(column) = self.table.version {
            let current = row.value(column).into_value().as_ref().and_then(integer);
            let next = current.map_or(1, |current| current + i128::from(self.loaded.is_some()));
            row.assign(column, integer_like(&self.given.get(column), next).ok_or(WriteError::Version)?)?;
        }
        Ok(row)
    }

    /// Returns `queue` with the results of its closures, or `None` if it has none. `stored` is the written row.
    pub(super) fn resolve(&self, queue: &Queue, stored: &UntypedRow) -> Result<Option<Queue>, SaveError> {
        if !queue.has_closures() {
            return Ok(None);
        }
        let root = WrittenRow { given: self.given.clone(), stored: stored.clone() };
        let written = Written::new(root, written_rows(&self.plans));
        let resolved = queue.resolve(&written);
        if let Some(table) = written.unresolved.get() {
            let problem = "an event or timer needs a new child that was removed again, or that shares its key with \
                           another; save before removing it, and give each child its own `generated()` key";
            return Err(SaveError::children(self.table.aggregate, table, problem));
        }
        resolved.check(self.table.aggregate, &self.placeholders)?;
        Ok(Some(resolved))
    }

    /// Deletes the loaded children and then the row.
    pub(super) async fn delete(mut self, tx: ConnectionRef<'_>) -> Result<Transition, SaveFailure> {
        let rows = RowConnection::new(tx, self.is_mock);
        let aggregate = self.table.aggregate;
        let failure = |error| SaveFailure::from_write(aggregate, error, false);
        if self.loaded.is_none() {
            return Err(failure(WriteError::NotFound { hook_ran_sql: false }));
        }
        if !self.is_mock && self.writer.columns.has_counted_key(&self.given) {
            check_key_not_reused(self.table, tx).await?;
        }
        let has_children = self.writes_children();
        let partial = move |error| SaveFailure::from_write(aggregate, error, has_children);
        // Only an event or a timer can outlive the row with an outdated value.
        let needs_comparison = self.comparison == Comparison::Unprotected || self.has_pending;
        let current = if needs_comparison { self.compare(rows).await.map_err(failure)? } else { None };
        let before = self.read_old_values(current.as_ref(), rows).await.map_err(failure)?;
        let mut version_check = self.version_check();
        if has_children {
            if current.is_none() {
                self.lock(rows).await.map_err(failure)?;
            }
            // The lock has checked the version, which a trigger may now increment.
            version_check.clear();
            let loaded = self.loaded.as_ref().map_or(&self.given, |loaded| &loaded.row);
            release_children(self.writer, loaded, &self.plans, rows).await.map_err(partial)?;
            write(&mut self.plans, self.given, rows).await.map_err(partial)?;
        }
        write_all(self.writer, Action::Delete, vec![RowWrite::new(self.row, version_check)], rows)
            .await
            .map_err(partial)?;
        Ok(Transition { before, after: None })
    }

    fn version_check(&self) -> Fields {
        let loaded = self.table.version.zip(self.loaded.as_ref());
        loaded.map(|(column, loaded)| (column, loaded.row.get(column))).into_iter().collect()
    }

    /// Locks and returns the row. Fails if it is missing or has another version.
    async fn lock(&self, rows: RowConnection<'_>) -> Result<UntypedRow, WriteError> {
        rows.lock(self.writer, self.row.key(), self.version_check()).await
    }

    /// Fails if the loaded copy is stale. Returns the current rows if it had to lock and read them.
    async fn compare(&self, rows: RowConnection<'_>) -> Result<Option<Node>, WriteError> {
        let Some(loaded) = self.loaded.as_ref().filter(|_| self.comparison != Comparison::None) else {
            return Ok(None);
        };
        let &Self { table, writer, ref row, ref plans, .. } = self;
        let copy = LoadedCopy { table, writer, loaded, version_check: self.version_check(), row, plans };
        copy.check(self.comparison, rows).await
    }
}

/// Fails if a new root could get the key of a deleted one, and with it that root's events.
async fn check_key_not_reused(table: &Table, tx: ConnectionRef<'_>) -> Result<(), SaveError> {
    let &Table { aggregate, name, entity, .. } = table;
    if entity.table().reuses_keys(&tx).await.map_err(|source| SaveError::Db { aggregate, source })? {
        return Err(SaveError::Refused(format!(
            "cannot delete aggregate `{aggregate}`: SQLite could give its key, and with it its events, to a new row \
             of `{name}`; add `AUTOINCREMENT` to the key as described under \"Deleting\" in the guide, or declare \
             `auto_increment = false` if the application assigns every key"
        )));
    }
    Ok(())
}

/// Refreshes `root` as a save would, without a database. It keeps its events and timers, whose closures have run.
///
/// `is_stored` is set if the root stands for existing rows, whose `generated` columns can have any value.
#[cfg(feature = "testing")]
pub(crate) fn preview(root: &mut dyn AnyRoot, is_stored: bool, last_key: &mut i128) -> Result<(), SaveError> {
    use super::children::preview;

    let aggregate = root.state().table().aggregate;
    root.state_mut().mark_save_attempted();
    let mut change = Change::of(root, Operation::Save, None)?;
    let mut keys = ChildKeys::default();
    change.collect_child_keys(&mut keys);
    if let Some(table) = keys.find_reparented(&keys) {
        return Err(SaveError::child_reparented(aggregate, table.name));
    }
    if !is_stored {
        change.check_values()?;
    }
    let state = root.state();
    let mut store = || -> Result<Node, WriteError> {
        let columns = change.writer.columns;
        let mut row = change.given.clone();
        preview::generate(columns, &mut row, &state.omitted(columns, &change.given), last_key)?;
        let node = preview::store(&mut change.plans, std::slice::from_ref(&row))?.pop();
        Ok(Node { row, children: node.map(|node| node.children).unwrap_or_default() })
    };
    let stored = store().map_err(|error| save_error(aggregate, error))?;
    let queue = change.resolve(state.queue(), &stored.row)?.unwrap_or_else(|| state.queue().clone());
    root.refresh(stored);
    root.state_mut().restore(queue);
    Ok(())
}

fn check_key_and_version(row: &UntypedRow, state: &State) -> Result<(), SaveError> {
    let &Table { aggregate, version, .. } = state.table();
    let version_of = |row: &UntypedRow| integer(&row.get(version?));
    let loaded_version = state.loaded().and_then(|loaded| version_of(&loaded.row));
    if state.expected_version().is_some_and(|expected| loaded_version != Some(expected)) {
        return Err(SaveError::Conflict { aggregate });
    }
    let Some(loaded) = state.loaded() else { return Ok(()) };
    if row.key() != loaded.row.key() {
        let problem = "the key was changed; delete the root and create another".into();
        return Err(SaveError::Key { aggregate, problem });
    }
    if version_of(row) == loaded_version { Ok(()) } else { Err(SaveError::version(aggregate)) }
}

fn save_error(aggregate: &'static str, error: WriteError) -> SaveError {
    SaveFailure::from_write(aggregate, error, false).into_joined_error(aggregate)
}
