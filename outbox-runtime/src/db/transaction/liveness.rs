//! Detects transactions that the database has rolled back automatically.
//!
//! MySQL does so after a deadlock, and SQLite when the disk is full or a trigger requests it. Later statements would
//! run in autocommit mode and must be rejected. PostgreSQL keeps the transaction open and rejects them itself.

use std::sync::atomic::{AtomicBool, Ordering};

use sea_orm::{ConnectionTrait as _, DbBackend};

use super::{connection::ConnectionRef, sqlite};

/// A statement without side effects. It fails on a broken connection and in an aborted PostgreSQL transaction.
pub(crate) const PROBE: &str = "SELECT 1";

/// Returns whether the database has rolled back `tx`.
async fn detect_rollback(tx: ConnectionRef<'_>) -> bool {
    match tx.get_database_backend() {
        // This fails inside a transaction, whereas `BEGIN` would commit it.
        DbBackend::MySql => tx.execute_unprepared("SET TRANSACTION READ WRITE").await.is_ok(),
        DbBackend::Sqlite => sqlite::is_rolled_back(&tx).await,
        _ => false,
    }
}

/// Tracks whether a transaction is still open. Shared with all of its savepoints.
#[derive(Debug, Default)]
pub(crate) struct Liveness {
    /// A statement's future was dropped. The database still executes the statement, which may end the transaction.
    cancelled: AtomicBool,
    /// The database has ended the transaction, or that cannot be ruled out.
    lost: AtomicBool,
}

impl Liveness {
    /// Awaits `statement` and records if it is cancelled.
    ///
    /// The returned future is twice the size of `statement`. Use [`Self::cancel_guard`] for large futures.
    pub(crate) async fn track<T>(&self, statement: impl Future<Output = T>) -> T {
        let guard = self.cancel_guard();
        let output = statement.await;
        guard.disarm();
        output
    }

    pub(super) fn cancel_guard(&self) -> CancelGuard<'_> {
        CancelGuard(Some(&self.cancelled))
    }

    /// Returns a guard for creating or releasing a savepoint. If that is cancelled, the driver can roll back writes
    /// that were made before the savepoint, so the transaction counts as lost.
    pub(super) fn lose_on_cancel(&self) -> CancelGuard<'_> {
        CancelGuard(Some(&self.lost))
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Acquire)
    }

    pub(super) fn mark_lost(&self) {
        self.lost.store(true, Ordering::Release);
    }

    /// Queries whether the transaction is still open. Call this after a failed statement.
    pub(crate) async fn refresh(&self, tx: ConnectionRef<'_>) {
        // The transaction counts as lost while the query runs, and stays lost if the query is cancelled.
        if !self.lost.swap(true, Ordering::AcqRel) {
            self.lost.store(detect_rollback(tx).await, Ordering::Release);
        }
    }

    /// Resynchronizes with the database if a statement was cancelled since the last call. Returns whether one was.
    pub(crate) async fn recover_from_cancellation(&self, tx: ConnectionRef<'_>) -> bool {
        if !self.cancelled.swap(false, Ordering::AcqRel) {
            return false;
        }
        let backend = tx.get_database_backend();
        if backend == DbBackend::MySql && tx.is_unguarded() {
            // From now on, sqlx may match responses to the wrong statements.
            self.mark_lost();
            return true;
        }
        // On PostgreSQL only the next statement can receive the wrong response, so discard one result.
        let probe_failed = self.track(tx.execute_unprepared(PROBE)).await.is_err();
        match backend {
            DbBackend::Postgres => {}
            // The connection is broken, or a dropped savepoint no longer existed.
            DbBackend::MySql if probe_failed => self.mark_lost(),
            _ => self.refresh(tx).await,
        }
        true
    }
}

/// Records a cancellation if dropped without being disarmed.
#[must_use]
pub(crate) struct CancelGuard<'a>(Option<&'a AtomicBool>);

impl<'a> CancelGuard<'a> {
    pub(super) fn new(flag: &'a AtomicBool) -> Self {
        Self(Some(flag))
    }

    pub(crate) fn disarm(mut self) {
        self.0 = None;
    }
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        if let Some(cancelled) = self.0 {
            cancelled.store(true, Ordering::Release);
        }
    }
}
