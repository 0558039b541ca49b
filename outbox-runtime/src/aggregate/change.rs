//! Determines how a root differs from its rows, and writes the difference.
//!
//! A root keeps the copy that it loaded. A save writes the differences, so that copy must be current. A version proves
//! this, as does a lock in the same `Tx` scope with no other save of the row since. Otherwise the save locks the row
//! and compares it first. It always does so after a read without a lock.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sea_orm::{ColumnTrait, ModelTrait as _};

use super::{
    children::{
        moves,
        plan::Plan,
        write::{write, written_rows},
    },
    error::SaveError,
    pending::Queue,
    placeholder::Placeholders,
    record::{Node, Record, integer},
    root::{Aggregate, Loaded},
    row::{VersionCheck, Write, WriteError, check_scale, delete_row, diff, has_changes, lock_row, new_row, write_row},
    save_transaction::SaveFailure,
    stored::{Written, WrittenRow},
};
use crate::db::{ChildKeys, ConnectionRef, Tx};

/// Selects whether a [`Change`] saves or deletes the root and its children.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Save,
    Delete,
}

/// The row and children that one save or delete writes.
pub(super) struct Change<A: Aggregate> {
    /// Only the columns to write are `Set`.
    pub(super) row: A::Row,
    given: Record,
    plans: Vec<Plan>,
    placeholders: Placeholders,
    loaded: Option<Arc<Loaded<A>>>,
    /// Neither a lock nor a version protects `loaded`, so it must be compared with the tables.
    may_be_stale: bool,
    /// The root is unchanged and has no events or timers, so a save only checks the row.
    is_empty: bool,
}

impl<A: Aggregate> Change<A> {
    /// Compares `root` with its loaded copy, and runs the checks that need no SQL.
    pub(super) fn of(root: &A, operation: Operation, tx: Option<&Tx>) -> Result<Self, SaveError> {
        let aggregate = A::NAME;
        let (model, state) = root.__parts();
        let (columns, relations) = A::__table().parts().map_err(save_error::<A>)?;
        check_key_and_version(root)?;
        let node = Node { row: Record::new(model.clone()), children: root.__children() };
        let loaded = state.loaded().cloned();
        let old = loaded.as_ref().map(|loaded| &loaded.node);
        if old.is_none() && columns.has_zero_key(&node.row) {
            let problem = "the auto-increment key is 0; use a placeholder such as `i64::generated()`".into();
            return Err(SaveError::Key { aggregate, problem });
        }
        if old.is_none() && columns.has_borrowed_key(&node.row) {
            let problem = "the key is a placeholder, but not auto-incremented; first save the root that it comes \
                           from, or list it in `generated` if it has a default";
            return Err(SaveError::Key { aggregate, problem: problem.into() });
        }
        let omitted = state.omitted(columns, &node.row);
        let row: A::Row = match &loaded {
            Some(loaded) => diff(model, Some(&loaded.model)),
            None => new_row(model, &omitted),
        };
        check_scale(&row).map_err(save_error::<A>)?;
        let kept = (operation == Operation::Save).then_some(&node);
        let plans = Plan::of_root(relations, kept, old).map_err(save_error::<A>)?;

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
            return Err(SaveError::Placeholder { aggregate, place });
        }
        let is_empty = old.is_some() && !state.has_pending() && !has_changes(&row) && plans.iter().all(Plan::is_empty);
        let may_be_stale = old.is_some() && state.may_be_stale(tx);
        Ok(Self { row, given: node.row, plans, placeholders, loaded, may_be_stale, is_empty })
    }

    pub(super) fn collect_child_keys(&self, keys: &mut ChildKeys) {
        moves::collect(&self.plans, &[&self.given], keys);
    }

    /// Writes the row and then its children, and returns them as a load would. `wrote` is set if the same save has
    /// already written other rows.
    pub(super) fn write<'a>(
        &'a mut self,
        wrote: bool,
        tx: ConnectionRef<'a>,
    ) -> BoxFuture<'a, Result<Loaded<A>, SaveFailure>> {
        Box::pin(async move {
            let failure = move |error| SaveFailure::from_write::<A>(error, wrote);
            let partial = |error| SaveFailure::from_write::<A>(error, true);
            if self.is_empty {
                return Ok(self.with_loaded_children(self.lock(tx).await.map_err(failure)?));
            }
            if self.may_be_stale {
                self.lock(tx).await.map_err(failure)?;
            }
            let kind = if self.loaded.is_some() { Write::Update } else { Write::Insert };
            let mut row = self.row.clone();
            let version_check = A::__advance_version(&mut row, kind).map_err(failure)?;
            let model = write_row(row, kind, version_check, tx).await.map_err(failure)?;
            if self.plans.iter().all(Plan::is_empty) {
                return Ok(self.with_loaded_children(model));
            }
            write(&mut self.plans, Record::new(model.clone()), tx).await.map_err(partial)?;
            // Every snapshot includes the children that its own transaction has inserted.
            read_children::<A>(model, kind == Write::Update, tx).await.map_err(partial)
        })
    }

    fn with_loaded_children(&self, model: A::Model) -> Loaded<A> {
        let children = self.loaded.as_ref().map(|loaded| loaded.node.children.clone());
        Loaded::new(model, children.unwrap_or_else(|| vec![Vec::new(); self.plans.len()]))
    }

    /// Returns `queue` with the results of its closures, or `None` if it has none. `stored` is the written row.
    pub(super) fn resolve(&self, queue: &Queue, stored: &A::Model) -> Result<Option<Queue>, SaveError> {
        if !queue.has_closures() {
            return Ok(None);
        }
        let root = WrittenRow { given: self.given.clone(), stored: Record::new(stored.clone()) };
        let written = Written::new(root, written_rows(&self.plans));
        let resolved = queue.resolve(&written);
        if let Some(table) = written.unresolved.get() {
            let problem = "an event or timer needs a new child that was removed again, or that shares its key with \
                           another; save before removing it, and give each child its own `generated()` key";
            return Err(SaveError::Children { aggregate: A::NAME, table, problem });
        }
        resolved.check(A::NAME, &self.placeholders)?;
        Ok(Some(resolved))
    }

    /// Deletes the loaded children and then the row.
    pub(super) fn delete(mut self, tx: ConnectionRef<'_>) -> BoxFuture<'_, Result<(), SaveFailure>> {
        Box::pin(async move {
            let failure = |error| SaveFailure::from_write::<A>(error, false);
            if self.loaded.is_none() {
                return Err(failure(WriteError::NotFound { hook_ran_sql: false }));
            }
            let has_children = !self.plans.iter().all(Plan::is_empty);
            let partial = move |error| SaveFailure::from_write::<A>(error, has_children);
            if self.may_be_stale || has_children {
                self.lock(tx).await.map_err(failure)?;
            }
            let version_check = self.version_check();
            write(&mut self.plans, self.given, tx).await.map_err(partial)?;
            delete_row(self.row, version_check, tx).await.map_err(partial)?;
            Ok(())
        })
    }

    fn version_check(&self) -> VersionCheck {
        let column = A::__VERSION?;
        Some(ColumnTrait::eq(&column, self.loaded.as_ref()?.model.get(column)))
    }

    /// Locks and returns the row. Fails if the loaded copy is stale.
    async fn lock(&self, tx: ConnectionRef<'_>) -> Result<A::Model, WriteError> {
        let model = lock_row(&self.row, self.version_check(), tx).await?;
        let (true, Some(loaded)) = (self.may_be_stale, &self.loaded) else { return Ok(model) };
        let current = read_children::<A>(model, true, tx).await?;
        if current.node == loaded.node { Ok(current.model) } else { Err(WriteError::Conflict { hook_ran_sql: false }) }
    }
}

/// Refreshes `root` as a save would, without a database. It keeps its events and timers, whose closures have run.
#[cfg(feature = "testing")]
pub(crate) fn preview<A: Aggregate>(root: &mut A, last_key: &mut i128) -> Result<(), SaveError> {
    use super::{children::preview, root::refresh};

    root.__parts_mut().1.mark_save_attempted();
    let mut change = Change::of(root, Operation::Save, None)?;
    let mut keys = ChildKeys::default();
    change.collect_child_keys(&mut keys);
    if let Some(table) = keys.find_move(&keys) {
        return Err(SaveError::ChildMoved { aggregate: A::NAME, table });
    }
    let state = root.__parts().1;
    let mut store = || -> Result<Loaded<A>, WriteError> {
        let (columns, _) = A::__table().parts()?;
        let mut row = change.given.clone();
        preview::generate(columns, &mut row, &state.omitted(columns, &change.given), last_key)?;
        let model = row.model::<A::Model>()?.clone();
        let node = preview::store(&mut change.plans, &[row])?.pop();
        Ok(Loaded::new(model, node.map(|node| node.children).unwrap_or_default()))
    };
    let stored = store().map_err(save_error::<A>)?;
    let queue = change.resolve(state.queue(), &stored.model)?.unwrap_or_else(|| state.queue().clone());
    refresh(root, stored);
    root.__parts_mut().1.restore(queue);
    Ok(())
}

fn check_key_and_version<A: Aggregate>(root: &A) -> Result<(), SaveError> {
    let aggregate = A::NAME;
    let (model, state) = root.__parts();
    let version_of = |model: &A::Model| integer(&model.get(A::__VERSION?));
    let loaded_version = state.loaded().and_then(|loaded| version_of(&loaded.model));
    if state.expected_version().is_some_and(|expected| loaded_version != Some(expected)) {
        return Err(SaveError::Conflict { aggregate });
    }
    let Some(loaded) = state.loaded() else { return Ok(()) };
    if model.get_primary_key_value() != loaded.model.get_primary_key_value() {
        let problem = "the key was changed; delete the root and create another".into();
        return Err(SaveError::Key { aggregate, problem });
    }
    if version_of(model) == loaded_version { Ok(()) } else { Err(SaveError::Version { aggregate }) }
}

fn save_error<A: Aggregate>(error: WriteError) -> SaveError {
    SaveFailure::from_write::<A>(error, false).into_joined_error(A::NAME)
}

async fn read_children<A: Aggregate>(
    model: A::Model,
    latest: bool,
    tx: ConnectionRef<'_>,
) -> Result<Loaded<A>, WriteError> {
    let node = A::__table().load(vec![Record::new(model.clone())], &tx, latest).await?.pop();
    Ok(Loaded::new(model, node.map(|node| node.children).unwrap_or_default()))
}
