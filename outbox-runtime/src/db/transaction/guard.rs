//! Begins and ends transactions without returning a connection to the pool while one is open.

use std::{
    ops::Deref,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use async_trait::async_trait;
use futures_util::{FutureExt as _, future::BoxFuture};
use sea_orm::{
    ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, DbErr, ExecResult, IsolationLevel,
    QueryResult, SqliteTransactionMode, Statement, TransactionOptions, TransactionTrait as _,
};
use tokio::runtime::Handle;

use super::sqlite;
use crate::db::{error::TxError, pooler};

/// Returns options for `READ COMMITTED`, so that statements see everything committed before a lock was acquired.
///
/// SQLite needs no isolation level because it allows one writer at a time.
pub(crate) fn read_committed(db: &DatabaseConnection) -> TransactionOptions {
    let isolation_level = (db.get_database_backend() != DbBackend::Sqlite).then_some(IsolationLevel::ReadCommitted);
    TransactionOptions { isolation_level, ..TransactionOptions::default() }
}

/// Returns options for transactions that run application code, such as hooks and handlers.
///
/// PostgreSQL keeps its configured level: the application may rely on it, and setting one costs a round trip. MySQL
/// uses `READ COMMITTED`, because its default reads from a fixed snapshot and takes gap locks.
pub(crate) fn default_options(db: &DatabaseConnection) -> TransactionOptions {
    if db.get_database_backend() == DbBackend::MySql { read_committed(db) } else { TransactionOptions::default() }
}

/// Begins a transaction. If cancelled, it completes in a background task and then rolls back.
///
/// Cancelling sqlx's `begin` can return a PostgreSQL connection to the pool inside a transaction (sqlx issue 4385).
pub(crate) async fn begin(
    db: &DatabaseConnection,
    mut options: TransactionOptions,
) -> Result<TransactionGuard, TxError> {
    if db.get_database_backend() == DbBackend::Sqlite && options.sqlite_transaction_mode.is_none() {
        // A deferred transaction that has read cannot acquire the write lock after another connection has written.
        options.sqlite_transaction_mode = Some(SqliteTransactionMode::Immediate);
    }
    let db = db.clone();
    let future = async move {
        if !pooler::is_behind_pooler(&db) {
            return db.begin_with_options(options).await.map(TransactionGuard::new);
        }
        let preamble = pooler::transaction_preamble(options.isolation_level.take(), options.access_mode.take());
        let tx = db.begin_with_options(options).await?;
        tx.execute_unprepared(&preamble).await?;
        Ok(TransactionGuard::new(tx))
    };
    SpawnOnDrop::new(future).await.map_err(TxError::Begin)
}

/// A transaction or savepoint that is rolled back on drop.
#[derive(Debug)]
pub(crate) struct TransactionGuard {
    /// The guarded transaction. A savepoint is owned exclusively; a top-level transaction is shared with `top_level`.
    tx: Arc<DatabaseTransaction>,
    /// Declared after `tx`, so that it holds the last reference when dropped.
    top_level: Arc<TopLevel>,
}

impl TransactionGuard {
    fn new(tx: DatabaseTransaction) -> Self {
        let tx = Arc::new(tx);
        Self { top_level: Arc::new(TopLevel(Some(Arc::clone(&tx)))), tx }
    }

    /// Wraps a savepoint that was created in this transaction.
    pub(super) fn wrap_savepoint(&self, savepoint: DatabaseTransaction) -> Self {
        Self { tx: Arc::new(savepoint), top_level: Arc::clone(&self.top_level) }
    }

    pub(crate) async fn commit(self) -> Result<(), DbErr> {
        let Self { tx, top_level } = self;
        if let Some(savepoint) = Arc::into_inner(tx) {
            return savepoint.commit().await;
        }
        let top_level =
            Arc::into_inner(top_level).ok_or_else(|| DbErr::Custom("cannot commit: a savepoint is open".into()))?;
        let tx = top_level.into_transaction()?;
        if tx.get_database_backend() != DbBackend::Sqlite {
            return tx.commit().await;
        }
        SpawnOnDrop::new(sqlite::commit(tx)).await
    }

    /// Rolls back. The rollback of a top-level transaction is deferred until its last savepoint is dropped.
    pub(crate) async fn rollback(self) -> Result<(), DbErr> {
        let Self { tx, top_level } = self;
        if let Some(savepoint) = Arc::into_inner(tx) {
            return savepoint.rollback().await;
        }
        let Some(top_level) = Arc::into_inner(top_level) else { return Ok(()) };
        let tx = top_level.into_transaction()?;
        if tx.get_database_backend() != DbBackend::Sqlite {
            return tx.rollback().await;
        }
        SpawnOnDrop::new(sqlite::rollback(tx)).await;
        Ok(())
    }

    /// Rolls back and only logs an error, since the database also rolls back when a connection breaks.
    pub(crate) async fn abort(self) {
        if let Err(error) = self.rollback().await {
            tracing::debug!(%error, "ROLLBACK failed");
        }
    }
}

impl Deref for TransactionGuard {
    type Target = DatabaseTransaction;
    fn deref(&self) -> &DatabaseTransaction {
        &self.tx
    }
}

#[async_trait]
impl ConnectionTrait for TransactionGuard {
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
        self.tx.query_one_raw(statement).await
    }
    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        self.tx.query_all_raw(statement).await
    }
    fn support_returning(&self) -> bool {
        self.tx.support_returning()
    }
}

/// Keeps a top-level transaction open until all savepoints that share its connection are dropped.
#[derive(Debug)]
struct TopLevel(Option<Arc<DatabaseTransaction>>);

impl TopLevel {
    fn into_transaction(mut self) -> Result<DatabaseTransaction, DbErr> {
        self.0.take().and_then(Arc::into_inner).ok_or_else(|| DbErr::Custom("the transaction is still in use".into()))
    }
}

impl Drop for TopLevel {
    fn drop(&mut self) {
        if let Some(tx) = self.0.take().and_then(Arc::into_inner)
            && tx.get_database_backend() == DbBackend::Sqlite
        {
            sqlite::start_rollback(tx);
        }
    }
}

/// A future that continues in a new task if it is dropped before completion.
///
/// Spawning it up front would add two task switches to every transaction.
struct SpawnOnDrop<T: Send + 'static> {
    future: Option<BoxFuture<'static, T>>,
    runtime: Option<Handle>,
}

impl<T: Send + 'static> SpawnOnDrop<T> {
    fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self { future: Some(future.boxed()), runtime: Handle::try_current().ok() }
    }
}

impl<T: Send + 'static> Future for SpawnOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        // Take the future out, so that `drop` does not spawn it after a panic.
        let Some(mut future) = self.future.take() else { return Poll::Pending };
        let polled = future.as_mut().poll(context);
        if polled.is_pending() {
            self.future = Some(future);
        }
        polled
    }
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let (Some(future), Some(runtime)) = (self.future.take(), &self.runtime) {
            runtime.spawn(future);
        }
    }
}
