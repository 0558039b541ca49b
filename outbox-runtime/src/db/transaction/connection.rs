//! A borrowed pool or transaction whose statements can be cancelled.

use async_trait::async_trait;
use sea_orm::{
    ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, DbErr, ExecResult, QueryResult, Statement,
};

use super::guard::TransactionGuard;
use crate::db::deadline;

/// Runs statements, and finishes a cancelled one in a background task if the driver requires that.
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
    db: &DatabaseConnection,
    statement: impl FnOnce(DatabaseConnection) -> F + Send,
) -> Result<T, DbErr>
where
    T: Send + 'static,
    F: Future<Output = Result<T, DbErr>> + Send + 'static,
{
    let statement = statement(db.clone());
    if deadline::applies_to(db) { deadline::run(db, Box::pin(statement)).await } else { statement.await }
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
            Target::Pool(db) => run_on_pool(db, |db| async move { db.execute_raw(statement).await }).await,
            Target::Guarded(tx) => tx.execute_raw(statement).await,
            Target::Unguarded(tx) => tx.execute_raw(statement).await,
        }
    }

    async fn execute_unprepared(&self, sql: &str) -> Result<ExecResult, DbErr> {
        match self.0 {
            Target::Pool(db) => {
                let sql = sql.to_owned();
                run_on_pool(db, |db| async move { db.execute_unprepared(&sql).await }).await
            }
            Target::Guarded(tx) => tx.execute_unprepared(sql).await,
            Target::Unguarded(tx) => tx.execute_unprepared(sql).await,
        }
    }

    async fn query_one_raw(&self, statement: Statement) -> Result<Option<QueryResult>, DbErr> {
        match self.0 {
            Target::Pool(db) => run_on_pool(db, |db| async move { db.query_one_raw(statement).await }).await,
            Target::Guarded(tx) => tx.query_one_raw(statement).await,
            Target::Unguarded(tx) => tx.query_one_raw(statement).await,
        }
    }

    async fn query_all_raw(&self, statement: Statement) -> Result<Vec<QueryResult>, DbErr> {
        match self.0 {
            Target::Pool(db) => run_on_pool(db, |db| async move { db.query_all_raw(statement).await }).await,
            Target::Guarded(tx) => tx.query_all_raw(statement).await,
            Target::Unguarded(tx) => tx.query_all_raw(statement).await,
        }
    }
}
