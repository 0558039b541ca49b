//! The transactions that are awaiting the current future, and their locks.
//!
//! A write on a second connection would commit even if such a transaction rolls back or is retried. It could also
//! deadlock with that transaction, which the database cannot detect because one of the two waits in the application.

use std::{
    collections::HashMap,
    ptr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use sea_orm::{DatabaseConnection, DbBackend};
use tokio::task::futures::TaskLocalFuture;

use super::child_keys::ChildKeys;
use crate::db::{error::TxError, pool::PoolInfo};

/// The name and ID of a sequence.
type Key = (&'static str, String);

/// The table and encoded primary key of a root's row.
type RowId = (&'static str, String);

tokio::task_local! {
    static ENCLOSING: Vec<Enclosing>;
    /// The pool of the consumer whose effects closure is running.
    static EFFECTS_POOL: Option<PoolInfo>;
}

/// A transaction that is awaiting the current future.
#[derive(Clone, Debug)]
pub(crate) struct Enclosing {
    locks: Arc<Locks>,
    /// Set by [`outside_transaction`].
    is_suspended: bool,
}

/// Lets `future` write on the pool from inside a handler or [`transact`](crate::transact) closure of that pool, which
/// otherwise fails with [`TxError::Nested`]. It also lifts [`TxError::InEffects`].
///
/// **These writes commit even if the enclosing transaction rolls back, and are repeated whenever it is retried.** They
/// need a second connection from the pool, and fail if they need a row that the enclosing transaction has locked.
///
/// SQLite allows only one writer, so there they fail with [`TxError::SingleWriter`].
///
/// # Examples
///
/// ```
/// use outbox_runtime::{outside_transaction, prelude::*};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "login.failed", version = 1)]
/// pub struct LoginFailed {}
///
/// #[aggregate(name = "login", key = i64, events(LoginFailed))]
/// pub struct Login;
///
/// /// Keeps the event although the caller's transaction is about to roll back.
/// async fn record_failure(db: &sea_orm::DatabaseConnection, user: i64) -> anyhow::Result<()> {
///     let record = transact(db, async move |tx| Login::append(tx, user, LoginFailed {}).await);
///     outside_transaction(record).await?;
///     Ok(())
/// }
/// # fn main() {}
/// ```
#[doc(alias("autonomous transaction", "REQUIRES_NEW"))]
pub fn outside_transaction<F: Future>(future: F) -> impl Future<Output = F::Output> {
    // Without the box, the result would be twice as large as `future`.
    let future = Box::pin(future);
    async move {
        let mut enclosing = ENCLOSING.try_with(Vec::clone).unwrap_or_default();
        for transaction in &mut enclosing {
            transaction.is_suspended = true;
        }
        EFFECTS_POOL.scope(None, ENCLOSING.scope(enclosing, future)).await
    }
}

/// Runs effects closures. They have no transaction, but a retry would repeat their writes on `db` too.
pub(crate) fn in_effects<F: Future>(db: &DatabaseConnection, future: F) -> impl Future<Output = F::Output> + use<F> {
    EFFECTS_POOL.scope(Some(PoolInfo::of(db)), future)
}

/// Fails inside a transaction or effects closure of `db`, unless [`outside_transaction`] allows a write there.
pub(crate) fn check_not_nested(db: &DatabaseConnection) -> Result<(), TxError> {
    if EFFECTS_POOL.try_with(|pool| *pool == Some(PoolInfo::of(db))).unwrap_or(false) {
        return Err(TxError::InEffects);
    }
    let check = |enclosing: &Vec<Enclosing>| {
        let pool = PoolInfo::of(db);
        match enclosing.iter().rfind(|transaction| transaction.locks.pool == pool) {
            Some(innermost) if !innermost.is_suspended => Err(TxError::Nested),
            Some(_) if db.get_database_backend() == DbBackend::Sqlite => Err(TxError::SingleWriter),
            _ => Ok(()),
        }
    };
    ENCLOSING.try_with(check).unwrap_or(Ok(()))
}

/// The locks of one transaction, including its savepoints.
#[derive(Debug)]
pub(crate) struct Locks {
    pool: PoolInfo,
    keys: Mutex<Vec<Key>>,
    /// How often roots have written each row. A rollback to a savepoint keeps the counts, so that none repeats.
    writes: Mutex<HashMap<RowId, u64>>,
    has_blocked: AtomicBool,
    child_keys: Mutex<ChildKeys>,
}

impl Locks {
    pub(crate) fn new(db: &DatabaseConnection) -> Self {
        let pool = PoolInfo::of(db);
        Self {
            pool,
            keys: Mutex::default(),
            writes: Mutex::default(),
            has_blocked: AtomicBool::new(false),
            child_keys: Mutex::default(),
        }
    }

    pub(crate) fn child_keys(&self) -> MutexGuard<'_, ChildKeys> {
        self.child_keys.lock().unwrap_or_else(PoisonError::into_inner)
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
    pub(crate) fn enclose<F: Future>(self: &Arc<Self>, future: F) -> TaskLocalFuture<Vec<Enclosing>, F> {
        let mut enclosing = ENCLOSING.try_with(Vec::clone).unwrap_or_default();
        enclosing.push(Enclosing { locks: Arc::clone(self), is_suspended: false });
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

    /// Returns whether the current future has left this transaction with [`outside_transaction`].
    pub(crate) fn is_suspended(self: &Arc<Self>) -> bool {
        let matches = |other: &Enclosing| other.is_suspended && Arc::ptr_eq(&other.locks, self);
        ENCLOSING.try_with(|enclosing| enclosing.iter().any(matches)).unwrap_or(false)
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
        ENCLOSING.try_with(|enclosing| enclosing.iter().any(|transaction| matches(&transaction.locks))).unwrap_or(false)
    }

    fn keys(&self) -> MutexGuard<'_, Vec<Key>> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
