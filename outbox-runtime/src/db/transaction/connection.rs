//! A borrowed pool or transaction whose statements can be cancelled.

use async_trait::async_trait;
use futures_util::future::BoxFuture;
use sea_orm::{
    ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, DbErr, ExecResult, QueryResult, Statement,
};

use super::{
    enclosing::own_query,
    guard::{TransactionGuard, begin, default_options},
};
use crate::db::{deadline, dedicated::PoolSelector, error::TxError};

/// Runs statements, and finishes a cancelled one in a background task if the driver requires that.
///
/// Behind a pooler, each prepared statement on a pool gets its own transaction.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionRef<'c>(Target<'c>);

#[derive(Clone, Copy, Debug)]
enum Target<'c> {
    Pool(&'c DatabaseConnection),
    Guarded(&'c TransactionGuard),
    Unguarded(&'c DatabaseTransaction),
}

impl<'c> ConnectionRef<'c> {
    pub(crate) fn pool(db: &'c DatabaseConnection) -> Self {
        Self(Target::Pool(db))
    }

    pub(crate) fn transaction(tx: &'c TransactionGuard) -> Self {
        Self(tx.unguarded().map_or(Target::Guarded(tx), Target::Unguarded))
    }

    /// Wraps an application's transaction. Its statements cannot continue in a task, because SeaORM panics if a
    /// transaction is dropped while its connection is in use.
    pub(super) fn unguarded(tx: &'c DatabaseTransaction) -> Self {
        Self(Target::Unguarded(tx))
    }

    pub(super) fn is_unguarded(self) -> bool {
        matches!(self.0, Target::Unguarded(_))
    }
}

async fn run_on_pool<T, F>(
    selector: PoolSelector<'_>,
    statement: impl FnOnce(DatabaseConnection) -> F + Send,
) -> Result<T, DbErr>
where
    T: Send + 'static,
    F: Future<Output = Result<T, DbErr>> + Send + 'static,
{
    let pool = selector.select().await?;
    let statement = own_query(statement(pool.db.clone()));
    if deadline::applies_to(pool) { deadline::run(pool.db, Box::pin(statement)).await } else { statement.await }
}

/// Runs a prepared statement in a transaction, which keeps the server connection that has prepared it.
async fn run_pinned<T>(
    db: &DatabaseConnection,
    statement: impl for<'t> FnOnce(&'t TransactionGuard) -> BoxFuture<'t, Result<T, DbErr>> + Send,
) -> Result<T, DbErr> {
    let tx = match begin(db, default_options(db)).await {
        Ok(tx) => tx.in_session_schema(),
        Err(TxError::Begin(error)) => return Err(error),
        Err(error) => return Err(DbErr::Custom(error.to_string())),
    };
    let output = statement(&tx).await?;
    tx.commit().await?;
    Ok(output)
}

#[async_trait]
impl ConnectionTrait for ConnectionRef<'_> {
    fn get_database_backend(&self) -> DbBackend {
        match self.0 {
            Target::Pool(db) => db.get_database_backend(),
            Target::Guarded(tx) => tx.get_database_backend(),
            Target::Unguarded(tx) => tx.get_database_backend(),
        }
    }

    async fn execute_raw(&self, statement: Statement) -> Result<ExecResult, DbErr> {
        match self.0 {
            Target::Pool(db) => match PoolSelector::new(db) {
                pools if pools.requested().is_behind_pooler() => run_pinned(db, |tx| tx.execute_raw(statement)).await,
                pools => run_on_pool(pools, |db| async move { db.execute_raw(statement).await }).await,
            },
            Target::Guarded(tx) => tx.execute_raw(statement).await,
            Target::Unguarded(tx) => tx.execute_raw(statement).await,
        }
    }

    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        match self.0 {
            Target::Pool(db) => {
                let sql = sql.to_owned();
                run_on_pool(PoolSelector::new(db), |db| async move { db.execute_unprepared(&sql).await }).await
            }
            Target::Guarded(tx) => tx.execute_unprepared(sql).await,
            Target::Unguarded(tx) => tx.execute_unprepared(sql).await,
        }
    }

    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        match self.0 {
            Target::Pool(db) => match PoolSelector::new(db) {
                pools if pools.requested().is_behind_pooler() => run_pinned(db, |tx| tx.query_one_raw(statement)).await,
                pools => run_on_pool(pools, |db| async move { db.query_one_raw(statement).await }).await,
            },
            Target::Guarded(tx) => tx.query_one_raw(statement).await,
            Target::Unguarded(tx) => tx.query_one_raw(statement).await,
        }
    }

    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        match self.0 {
            Target::Pool(db) => match PoolSelector::new(db) {
                pools if pools.requested().is_behind_pooler() => run_pinned(db, |tx| tx.query_all_raw(statement)).await,
                pools => run_on_pool(pools, |db| async move { db.query_all_raw(statement).await }).await,
            },
            Target::Guarded(tx) => tx.query_all_raw(statement).await,
            Target::Unguarded(tx) => tx.query_all_raw(statement).await,
        }
    }

    fn is_mock_connection(&self) -> bool {
        matches!(self.0, Target::Pool(db) if db.is_mock_connection())
    }
}
