//! The writes of one transaction, which show whether the copy that a root has loaded is still current.

use std::{
    collections::HashMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use super::child_keys::ChildKeys;
use crate::db::table_id::TableId;

/// The table and encoded primary key of a root's row.
type RowId = (TableId, String);

/// Shared with the transaction's savepoints. A rollback to a savepoint keeps the counts, so that none repeats.
#[derive(Debug, Default)]
pub(crate) struct Writes {
    /// How often roots have written each row.
    rows: Mutex<HashMap<RowId, u64>>,
    /// The number of statements and saves. Any of them may have written any row, through a hook, trigger or function.
    statements: AtomicU64,
    child_keys: Mutex<ChildKeys>,
    /// The name and the tenant-prefixed ID of each erased aggregate with `changes(…)`. A rollback removes its entries.
    erasures: Mutex<Vec<(&'static str, String)>>,
}

impl Writes {
    pub(crate) fn statements(&self) -> u64 {
        self.statements.load(Ordering::Acquire)
    }

    pub(crate) fn record_statement(&self) {
        self.statements.fetch_add(1, Ordering::AcqRel);
    }

    pub(crate) fn child_keys(&self) -> MutexGuard<'_, ChildKeys> {
        self.child_keys.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn erasures(&self) -> MutexGuard<'_, Vec<(&'static str, String)>> {
        self.erasures.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write_count(&self, row: &RowId) -> u64 {
        self.rows.lock().unwrap_or_else(PoisonError::into_inner).get(row).copied().unwrap_or(0)
    }

    /// Increments and returns the [write count](Self::write_count) of `row`.
    pub(crate) fn record_write(&self, row: RowId) -> u64 {
        let mut rows = self.rows.lock().unwrap_or_else(PoisonError::into_inner);
        *rows.entry(row).and_modify(|count| *count += 1).or_insert(1)
    }
}
