//! Transaction wrappers that SeaORM passes to an entity's `ActiveModelBehavior` hooks.

#![allow(clippy::missing_errors_doc, reason = "documented on the generated methods")]

use std::{
    fmt,
    pin::Pin,
    sync::atomic::{AtomicBool, Ordering},
};

use async_trait::async_trait;
use sea_orm::{
    AccessMode, ConnectionTrait, DbBackend, DbErr, ExecResult, IsolationLevel, QueryResult, Statement,
    TransactionError, TransactionOptions, TransactionSession, TransactionTrait,
};

use crate::db::{ConnectionRef, Liveness, PROBE};

/// Tracks the statements that hooks run, and rejects them once the database has ended the transaction.
#[derive(Debug)]
pub struct HookConnection<'t> {
    tx: ConnectionRef<'t>,
    /// Set by queries too, because a query may be an `INSERT … RETURNING`.
    used: AtomicBool,
    liveness: Liveness,
    /// A statement failed or was cancelled.
    failed: AtomicBool,
}

impl<'t> HookConnection<'t> {
    /// Wraps the transaction of a save or delete.
    pub fn new(tx: ConnectionRef<'t>) -> Self {
        Self { tx, used: AtomicBool::new(false), liveness: Liveness::default(), failed: AtomicBool::new(false) }
    }

    pub(super) fn was_used(&self) -> bool {
        self.used.load(Ordering::Acquire)
    }

    async fn raw(&self) -> Result<ConnectionRef<'t>, DbErr> {
        if self.liveness.recover_from_cancellation(self.tx).await {
            self.failed.store(true, Ordering::Release);
        }
        if self.liveness.is_lost() {
            let message = "the database ended the transaction after a statement in an entity hook failed; return that \
                           error from the hook";
            return Err(DbErr::Custom(message.into()));
        }
        Ok(self.tx)
    }

    async fn track<T>(&self, statement: impl Future<Output = Result<T, DbErr>> + Send) -> Result<T, DbErr> {
        self.used.store(true, Ordering::Release);
        let result = self.liveness.track(statement).await;
        if result.is_err() {
            self.failed.store(true, Ordering::Release);
            self.liveness.refresh(self.tx).await;
        }
        result
    }

    /// Returns an error if the transaction was aborted or rolled back.
    ///
    /// Call this after each hook, which may have ignored an error. PostgreSQL would then report a successful `COMMIT`
    /// without storing anything, and other databases may have returned to autocommit mode.
    pub async fn check_usable(&self) -> Result<(), DbErr> {
        let tx = self.raw().await?;
        if self.failed.load(Ordering::Acquire) && self.get_database_backend() == DbBackend::Postgres {
            tx.execute_unprepared(PROBE).await?;
        }
        Ok(())
    }
}

#[async_trait]
impl ConnectionTrait for HookConnection<'_> {
    fn get_database_backend(&self) -> DbBackend {
        self.tx.get_database_backend()
    }
    async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        self.track(self.raw().await?.execute_raw(statement)).await
    }
    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        self.track(self.raw().await?.execute_unprepared(sql)).await
    }
    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        self.track(self.raw().await?.query_one_raw(statement)).await
    }
    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        self.track(self.raw().await?.query_all_raw(statement)).await
    }
    fn support_returning(&self) -> bool {
        self.tx.support_returning()
    }
}

/// A connection on which creating and ending savepoints does nothing.
///
/// SeaORM writes a `nested` root and each of its children in a savepoint. These are redundant, because a failed save is
/// rolled back as a whole. They are also harmful: if creating one fails, the driver rolls back one level too many and
/// later statements run in autocommit mode.
#[derive(Clone, Copy, Debug)]
pub struct NoSavepoints<'t> {
    tx: &'t HookConnection<'t>,
    reads_latest: bool,
}

impl<'t> NoSavepoints<'t> {
    /// Wraps `tx`, which runs all statements. Set `reads_latest` if no version proves that its snapshot is current.
    pub fn new(tx: &'t HookConnection<'t>, reads_latest: bool) -> Self {
        Self { tx, reads_latest }
    }

    /// Makes SeaORM's query for the children to delete bypass MySQL's snapshot.
    ///
    /// Hooks share the connection, so this only changes a join that ends with a parameter and thus has no lock clause.
    fn latest(self, query: Statement) -> Statement {
        let sql = query.sql.trim_end_matches(')');
        let is_related = sql.starts_with("SELECT `") && sql.contains(" INNER JOIN ") && sql.ends_with('?');
        if self.reads_latest && is_related { bypass_snapshot(query) } else { query }
    }
}

#[async_trait]
impl ConnectionTrait for NoSavepoints<'_> {
    fn get_database_backend(&self) -> DbBackend {
        self.tx.get_database_backend()
    }
    async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        self.tx.execute_raw(statement).await
    }
    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        self.tx.execute_unprepared(sql).await
    }
    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        self.tx.query_one_raw(self.latest(statement)).await
    }
    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        self.tx.query_all_raw(self.latest(statement)).await
    }
    fn support_returning(&self) -> bool {
        self.tx.support_returning()
    }
}

#[async_trait]
impl TransactionSession for NoSavepoints<'_> {
    async fn commit(self) -> Result<(), DbErr> {
        Ok(())
    }
    async fn rollback(self) -> Result<(), DbErr> {
        Ok(())
    }
}

#[async_trait]
impl TransactionTrait for NoSavepoints<'_> {
    type Transaction = Self;

    async fn begin(&self) -> Result<Self, DbErr> {
        Ok(*self)
    }

    async fn begin_with_config(&self, _: Option<IsolationLevel>, _: Option<AccessMode>) -> Result<Self, DbErr> {
        Ok(*self)
    }

    async fn begin_with_options(&self, _: TransactionOptions) -> Result<Self, DbErr> {
        Ok(*self)
    }

    async fn transaction<F, T, E>(&self, callback: F) -> Result<T, TransactionError<E>>
    where
        F: for<'c> FnOnce(&'c Self) -> Pin<Box<dyn Future<Output = Result<T, E>> + Send + 'c>> + Send,
        T: Send,
        E: fmt::Display + fmt::Debug + Send,
    {
        callback(self).await.map_err(TransactionError::Transaction)
    }

    async fn transaction_with_config<F, T, E>(
        &self,
        callback: F,
        _: Option<IsolationLevel>,
        _: Option<AccessMode>,
    ) -> Result<T, TransactionError<E>>
    where
        F: for<'c> FnOnce(&'c Self) -> Pin<Box<dyn Future<Output = Result<T, E>> + Send + 'c>> + Send,
        T: Send,
        E: fmt::Display + fmt::Debug + Send,
    {
        self.transaction(callback).await
    }
}

/// Turns a `SELECT` into a locking read on MySQL, which returns the latest rows.
pub(super) fn bypass_snapshot(mut select: Statement) -> Statement {
    if select.db_backend == DbBackend::MySql {
        select.sql.push_str(" LOCK IN SHARE MODE");
    }
    select
}
