//! Remembers the children that a test has deleted, to find a reparenting that spans two transactions.
//!
//! Production cannot detect that, because the first transaction has left nothing behind. A key that the application
//! assigns, such as a serial number, can also be released by one root and claimed by another. Such a key is only
//! reported if another table refers to the child's, because the delete has otherwise removed nothing else.

use std::mem;

use sea_orm::DatabaseConnection;

use crate::{
    db::{ChildKeys, Scope, TableId},
    store::inbox::tables::Table,
};

/// The children of one save.
#[derive(Debug)]
pub(in crate::aggregate) struct SavedChildren {
    pub(in crate::aggregate) aggregate: &'static str,
    /// `None` if the save counts as committed.
    pub(in crate::aggregate) scope: Option<Scope>,
    pub(in crate::aggregate) keys: ChildKeys,
    /// The tables of the aggregate whose keys are auto-incremented.
    pub(in crate::aggregate) counted: Vec<TableId>,
}

#[derive(Debug, Default)]
pub(in crate::aggregate) struct DeletedChildren {
    saves: Vec<SavedChildren>,
    earlier: ChildKeys,
}

impl DeletedChildren {
    pub(in crate::aggregate) fn record(&mut self, save: SavedChildren) {
        self.saves.push(save);
    }

    /// Returns the children that were inserted under another parent since the last call.
    pub(in crate::aggregate) fn take_reinserted(&mut self) -> Vec<Reinserted> {
        let is_open = |save: &SavedChildren| save.scope.as_ref().is_some_and(|tx| tx.committed_transaction().is_none());
        let (open, committed) = mem::take(&mut self.saves).into_iter().partition::<Vec<_>, _>(is_open);
        self.saves = open;
        let mut found = Vec::new();
        for SavedChildren { aggregate, keys, counted, .. } in committed {
            let table = keys.find_reparented(&self.earlier);
            found.extend(table.map(|table| Reinserted { aggregate, is_counted: counted.contains(&table), table }));
            for (key, _) in &keys.inserted {
                self.earlier.deleted.remove(key);
            }
            self.earlier.deleted.extend(keys.deleted);
        }
        found
    }
}

/// A child that one transaction has deleted, and another has inserted under another parent.
pub(in crate::aggregate) struct Reinserted {
    pub(in crate::aggregate) aggregate: &'static str,
    pub(in crate::aggregate) table: TableId,
    is_counted: bool,
}

impl Reinserted {
    /// Returns `false` if the key may have been reused. A database without the table has no references to it.
    pub(in crate::aggregate) async fn is_reparenting(&self, databases: &[&DatabaseConnection]) -> bool {
        let table = Table { schema: self.table.schema.clone(), name: self.table.name.to_owned() };
        let mut is_reparenting = self.is_counted;
        for db in databases {
            is_reparenting = is_reparenting || table.is_referenced(db).await.unwrap_or(true);
        }
        is_reparenting
    }
}
