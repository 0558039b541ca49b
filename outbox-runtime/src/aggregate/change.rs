//! Determines how a root differs from its rows, and writes the difference.
//!
//! A root keeps the copy that it loaded. A save writes the differences, so that copy must be current. A version proves
//! this, as does a lock in the same `Tx` scope with no other save of the row since. Otherwise the save locks the row
//! and compares it first. It always does so after a read without a lock.

use std::{slice, sync::Arc};

use futures_util::future::BoxFuture;
use sea_orm::{ColumnTrait, EntityTrait, ModelTrait as _, PrimaryKeyTrait as _, Value};

use super::{
    children::{Children, placeholder},
    error::SaveError,
    pending::PendingEvent,
    root::{Aggregate, Loaded, RootState, adopt},
    row::{
        VersionCheck, Write, WriteError, delete_row, diff, has_changes, has_zero_key, lock_row, same_row, write_row,
    },
    save_transaction::SaveFailure,
};
use crate::db::{ConnectionRef, Tx};

/// The row and children that one save or delete writes.
#[derive(Debug)]
pub struct Change<A: Aggregate> {
    /// Only the columns to write are `Set`.
    pub(super) row: A::Row,
    children: A::Children,
    loaded: Option<Arc<Loaded<A>>>,
    /// Neither a lock nor a version protects `loaded`, so it must be compared with the tables.
    may_be_stale: bool,
    /// The root is unchanged and has no events or timers, so a save only checks the row.
    is_empty: bool,
}

impl<A: Aggregate> Change<A> {
    pub(super) fn insert(row: A::Row, children: A::Children) -> Self {
        Self { row, children, loaded: None, may_be_stale: false, is_empty: false }
    }

    /// Compares `root` with its loaded copy, for a save in `tx`.
    pub(super) fn of(root: &A, tx: Option<&Tx>) -> Result<Self, SaveError> {
        let (aggregate, (model, state)) = (A::NAME, root.__parts());
        if state
            .expected_version()
            .is_some_and(|expected| state.loaded().and_then(|loaded| version_of::<A>(&loaded.model)) != Some(expected))
        {
            return Err(SaveError::Conflict { aggregate });
        }
        let Some(loaded) = state.loaded() else {
            let is_generated = <A::Entity as EntityTrait>::PrimaryKey::auto_increment();
            if has_zero_key(model) || (is_generated && placeholder(model).is_some()) {
                let problem = "the auto-increment key is 0 or a placeholder; use `new_draft` to generate one".into();
                return Err(SaveError::Key { aggregate, problem });
            }
            return Self::insert(diff::<A::Row>(model, None), root.__children()).check_placeholders(state);
        };
        if model.get_primary_key_value() != loaded.model.get_primary_key_value() {
            let problem = "the key was changed; delete the root and create another".into();
            return Err(SaveError::Key { aggregate, problem });
        }
        if version_of::<A>(model) != version_of::<A>(&loaded.model) {
            return Err(SaveError::Version { aggregate });
        }
        let row = diff::<A::Row>(model, Some(&loaded.model));
        let children = root.__children();
        let is_empty = !state.has_pending() && !has_changes(&row) && children.same(&loaded.children);
        let change =
            Self { row, children, loaded: Some(Arc::clone(loaded)), may_be_stale: state.may_be_stale(tx), is_empty };
        change.check_placeholders(state)
    }

    /// Fails if an event or timer would publish a key that the save is about to replace.
    pub(super) fn check_placeholders(self, state: &RootState<A>) -> Result<Self, SaveError> {
        if <A::Children as Children<A::Model>>::IS_NONE {
            return Ok(self);
        }
        let timers = state.timers().iter().filter_map(|timer| timer.event()?.payload());
        for payload in state.pending().iter().filter_map(PendingEvent::payload).chain(timers) {
            if let Some(table) = self.children.find_placeholder(&payload.to_string()) {
                let problem = "an event contains a key that is not generated yet; save the child before emitting it";
                return Err(SaveError::Children { aggregate: A::NAME, table, problem });
            }
        }
        Ok(self)
    }

    fn kind(&self) -> Write {
        if self.loaded.is_some() { Write::Update } else { Write::Insert }
    }

    /// Writes the row and then its children, and returns the root as a load would. `wrote` is set if the same save
    /// has already written other rows.
    pub(super) fn write(self, wrote: bool, tx: ConnectionRef<'_>) -> BoxFuture<'_, Result<A, SaveFailure>> {
        Box::pin(async move {
            let failure = move |error| SaveFailure::from_write::<A>(error, wrote);
            let partial = |error| SaveFailure::from_write::<A>(error, true);
            if self.is_empty {
                let model = self.lock(tx).await.map_err(failure)?;
                return Ok(adopt::<A>(model, self.children, None));
            }
            if self.may_be_stale {
                self.lock(tx).await.map_err(failure)?;
            }
            let kind = self.kind();
            let Self { mut row, mut children, loaded, .. } = self;
            let version_check = A::__advance_version(&mut row, kind).map_err(failure)?;
            let model = write_row(row, kind, version_check, tx).await.map_err(failure)?;
            let empty = A::Children::default();
            let old = loaded.as_ref().map_or(&empty, |loaded| &loaded.children);
            if !children.same(old) {
                children.delete_removed(old, &model, tx).await.map_err(partial)?;
                children.write(old, &model, tx).await.map_err(partial)?;
                // Every snapshot includes the children that its own transaction has inserted.
                children = read_children::<A>(&model, kind == Write::Update, tx).await.map_err(partial)?;
            }
            Ok(adopt::<A>(model, children, None))
        })
    }

    /// Deletes the loaded children and then the row.
    pub(super) fn delete(self, tx: ConnectionRef<'_>) -> BoxFuture<'_, Result<(), SaveFailure>> {
        Box::pin(async move {
            let failure = |error| SaveFailure::from_write::<A>(error, false);
            if self.may_be_stale {
                self.lock(tx).await.map_err(failure)?;
            }
            let version_check = self.version_check();
            let Self { row, loaded, .. } = self;
            let loaded = loaded.ok_or(WriteError::NotFound { hook_ran_sql: false }).map_err(failure)?;

            let empty = A::Children::default();
            let has_children = !empty.same(&loaded.children);
            let partial = move |error| SaveFailure::from_write::<A>(error, has_children);
            if has_children {
                lock_row(&row, version_check.clone(), tx).await.map_err(failure)?;
                empty.delete_removed(&loaded.children, &loaded.model, tx).await.map_err(partial)?;
            }
            delete_row(row, version_check, tx).await.map_err(partial)?;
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
        if same_row(&model, &loaded.model) && read_children::<A>(&model, true, tx).await?.same(&loaded.children) {
            return Ok(model);
        }
        Err(WriteError::Conflict { hook_ran_sql: false })
    }
}

async fn read_children<A: Aggregate>(
    model: &A::Model,
    latest: bool,
    tx: ConnectionRef<'_>,
) -> Result<A::Children, WriteError> {
    if <A::Children as Children<A::Model>>::IS_NONE {
        return Ok(A::Children::default());
    }
    let mut children = <A::Children as Children<A::Model>>::load(slice::from_ref(model), &tx, latest).await?;
    Ok(children.pop().unwrap_or_default())
}

/// Returns the value of the version column, if the aggregate has one.
fn version_of<A: Aggregate>(model: &A::Model) -> Option<i128> {
    match model.get(A::__VERSION?) {
        Value::SmallInt(number) => number.map(i128::from),
        Value::Int(number) => number.map(i128::from),
        Value::BigInt(number) => number.map(i128::from),
        Value::SmallUnsigned(number) => number.map(i128::from),
        Value::Unsigned(number) => number.map(i128::from),
        Value::BigUnsigned(number) => number.map(i128::from),
        _ => None,
    }
}
