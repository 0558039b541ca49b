//! The locks of the transactions that are awaiting the current future.
//!
//! The database cannot detect a deadlock between such a transaction and a second connection, because one of the two
//! waits in the application.

use std::{
    collections::HashMap,
    ptr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use sea_orm::DatabaseConnection;
use tokio::task::futures::TaskLocalFuture;

use crate::db::pool::PoolInfo;

/// The name and ID of a sequence.
type Key = (&'static str, String);

/// The table and encoded primary key of a root's row.
type RowId = (&'static str, String);

tokio::task_local! {
    static ENCLOSING: Vec<Arc<Locks>>;
}

/// The locks of one transaction, including its savepoints.
#[derive(Debug)]
pub(crate) struct Locks {
    pool: PoolInfo,
    keys: Mutex<Vec<Key>>,
    /// How often roots have written each row. A rollback to a savepoint keeps the counts, so that none repeats.
    writes: Mutex<HashMap<RowId, u64>>,
    has_blocked: AtomicBool,
}

impl Locks {
    pub(crate) fn new(db: &DatabaseConnection) -> Self {
        let pool = PoolInfo::of(db);
        Self { pool, keys: Mutex::default(), writes: Mutex::default(), has_blocked: AtomicBool::new(false) }
    }

    pub(crate) fn write_count(&self, row: &RowId) -> u64 {
        self.writes.lock().unwrap_or_else(PoisonError::into_inner).get(row).copied().unwrap_or(0)
    }

    /// Increments and returns the [write count](Self::write_count) of `row`.
    pub(crate) fn record_write(&self, row: RowId) -> u64 {
        let mut writes = self.writes.lock().unwrap_or_else(PoisonError::into_inner);
        *writes.entry(row).and_modify(|count| *count += 1).or_insert(1)
    }

    pub(crate) fn insert(&self, key: Key) {
        self.keys().push(key);
    }

    pub(super) fn len(&self) -> usize {
        self.keys().len()
    }

    /// Forgets the locks that were taken after the first `len`.
    pub(super) fn truncate(&self, len: usize) {
        self.keys().truncate(len);
    }

    /// Records that this transaction cannot end before `future` does.
    pub(crate) fn enclose<F: Future>(self: &Arc<Self>, future: F) -> TaskLocalFuture<Vec<Arc<Self>>, F> {
        let mut enclosing = ENCLOSING.try_with(Vec::clone).unwrap_or_default();
        enclosing.push(Arc::clone(self));
        ENCLOSING.scope(enclosing, future)
    }

    /// Returns whether another transaction on the same pool holds `key` and encloses the current future.
    pub(crate) fn is_held_by_enclosing(&self, key: impl Fn() -> Key) -> bool {
        self.any_enclosing(|other| {
            let is_held = other.keys().contains(&key());
            other.has_blocked.fetch_or(is_held, Ordering::AcqRel);
            is_held
        })
    }

    /// Returns whether one of these locks has made an operation on another connection fail.
    pub(crate) fn has_blocked(&self) -> bool {
        self.has_blocked.load(Ordering::Acquire)
    }

    /// Returns whether another transaction on the same pool encloses the current future.
    pub(crate) fn is_enclosed(&self) -> bool {
        self.any_enclosing(|_| true)
    }

    fn any_enclosing(&self, predicate: impl Fn(&Self) -> bool) -> bool {
        let matches =
            |other: &Arc<Self>| !ptr::eq(Arc::as_ptr(other), self) && other.pool == self.pool && predicate(other);
        ENCLOSING.try_with(|enclosing| enclosing.iter().any(matches)).unwrap_or(false)
    }

    fn keys(&self) -> MutexGuard<'_, Vec<Key>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
