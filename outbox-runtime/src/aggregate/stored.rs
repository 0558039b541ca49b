//! Gives the closures of events and timers the values that the database has supplied.

use std::{cell::Cell, collections::HashMap, ops::Deref};

use sea_orm::ModelTrait;

use super::{
    placeholder::is_generated_key,
    untyped::{RowIdentity, UntypedRow},
};

/// The root's row for the closure of `emit_with` or `schedule_timer_with`, which runs after the write.
///
/// Dereferences to the row as it was at that call, completed with what the save has added: generated keys, defaults,
/// the version, and the changes of hooks and triggers. As with `emit`, later assignments do not affect the event,
/// except through a column that the database computes from them.
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # fn main() -> anyhow::Result<()> {
/// use order::{OrderPlaced, OrderRaised};
/// use outbox_runtime::{assert_emitted, prelude::*, testing::preview};
///
/// let mut order = Order::new(order::Model { id: i64::generated(), total_cents: 100 });
/// order.emit_with(|stored| OrderPlaced { total_cents: stored.total_cents });
/// order.raise(50);
/// assert_emitted!(preview(order)?, [OrderPlaced { total_cents: 100 }, OrderRaised { by_cents: 50 }]);
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Stored<'a, M> {
    root_model: M,
    written: &'a Written,
}

impl<'a, M: ModelTrait + Sync + 'static> Stored<'a, M> {
    pub(super) fn new(model: &M, written: &'a Written) -> Self {
        Self { root_model: written.root.complete(model), written }
    }

    /// Completes a copy of a child's row with its generated key, foreign key, order column and defaults.
    ///
    /// Move a clone of the row into the closure. The root's lists are not available there, because later calls may have
    /// changed them. The copy of a stored child that was removed is returned unchanged.
    ///
    /// The save fails if the child was removed before it got its key, or cannot be told from another new child.
    pub fn child<C: ModelTrait + Sync + 'static>(&self, child: &C) -> C {
        let copy = UntypedRow::new(child.clone());
        let id = copy.id();
        let candidates = self.written.children.get(&id).map(Vec::as_slice).unwrap_or_default();
        let found = match candidates {
            [only] => Some(only),
            // New children share a key if they are clones, or if it includes a foreign key that is not set yet.
            several => {
                let mut equal = several.iter().filter(|row| row.given == copy);
                equal.next().filter(|_| equal.next().is_none())
            }
        };
        let (table, key) = id;
        if found.is_none() && (!candidates.is_empty() || key.into_iter().any(|part| is_generated_key(&part))) {
            self.written.unresolved.set(Some(table.name));
        }
        found.map_or_else(|| child.clone(), |row| row.complete(child))
    }
}

impl<M> Deref for Stored<'_, M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.root_model
    }
}

/// A row as the application passed it to the save, and as it was stored.
#[derive(Debug)]
pub(super) struct WrittenRow {
    pub(super) given: UntypedRow,
    pub(super) stored: UntypedRow,
}

impl WrittenRow {
    /// Copies the stored values into an `earlier` state of the row, unless the application has since assigned them.
    fn complete<M: ModelTrait + Sync + 'static>(&self, earlier: &M) -> M {
        let mut row = UntypedRow::new(earlier.clone());
        for (column, (given, stored)) in self.given.values().zip(self.stored.values()).enumerate() {
            if row.get(column) == given {
                // Cannot fail, because the value comes from the same field.
                let _ = row.set(column, stored);
            }
        }
        row.model().unwrap_or(earlier).clone()
    }
}

/// The rows of one saved root.
#[derive(Debug)]
pub(super) struct Written {
    root: WrittenRow,
    children: HashMap<RowIdentity, Vec<WrittenRow>>,
    /// The table of a child that a closure has asked for in vain.
    pub(super) unresolved: Cell<Option<&'static str>>,
}

impl Written {
    pub(super) fn new(root: WrittenRow, rows: Vec<WrittenRow>) -> Self {
        let mut children: HashMap<_, Vec<_>> = HashMap::new();
        for row in rows {
            children.entry(row.given.id()).or_default().push(row);
        }
        Self { root, children, unresolved: Cell::new(None) }
    }
}
