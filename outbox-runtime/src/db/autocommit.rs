//! Runs single statements outside application transactions, retrying after conflicts and lost connections.
//!
//! Statements must be safe to run twice. Behind a pooler and after a conflict, each runs in its own transaction.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use sea_orm::{ConnectionTrait, DatabaseConnection, DbBackend, DbErr, QueryResult, Statement, StreamTrait};

use super::{
    classify::{is_connection_lost, is_immediately_retryable},
    error::{StoreError, TxError},
    plans,
    pooler::is_behind_pooler,
    transaction::guard::{begin, read_committed},
};

/// Makes PostgreSQL end the transaction of a frozen process, which would otherwise keep its locks indefinitely.
const SET_IDLE_TIMEOUT: &str = "SET LOCAL idle_in_transaction_session_timeout = '10s'";

/// Must exceed the size of a relay's pool, because all of its connections may have been closed.
const MAX_ATTEMPTS: usize = 5;

/// Returns all rows. Calls `statement` for each attempt, which avoids cloning large parameter lists.
pub(crate) async fn query_all(
    db: &DatabaseConnection,
    statement: impl Fn() -> Statement + Send,
) -> Result<Vec<QueryResult>, StoreError> {
    run_with_retry(db, statement, &QueryAll).await
}

/// Decodes rows as they arrive, so that decoding overlaps with the query.
pub(crate) async fn query_map<T: Send>(
    db: &DatabaseConnection,
    statement: impl Fn() -> Statement + Send,
    decode: impl Fn(&QueryResult) -> Result<T, StoreError> + Send + Sync,
) -> Result<Vec<T>, StoreError> {
    run_with_retry(db, statement, &QueryMap(decode)).await
}

/// Returns the first row, if any.
pub(crate) async fn query_one(
    db: &DatabaseConnection,
    statement: &Statement,
) -> Result<Option<QueryResult>, StoreError> {
    Ok(query_all(db, || statement.clone()).await?.into_iter().next())
}

/// Returns the number of affected rows. Does not retry after a lost connection.
pub(crate) async fn execute(db: &DatabaseConnection, statement: &Statement) -> Result<u64, StoreError> {
    run_with_retry(db, || statement.clone(), &Execute).await
}

/// Runs a statement on either a pool or a transaction and collects its result.
trait Operation: Sync {
    type Output: Send;
    /// Whether to retry after a lost connection. The first attempt may have committed, in which case a retry would
    /// report the wrong number of affected rows.
    const RETRY_ON_DISCONNECT: bool = true;

    fn run<C: ConnectionTrait + StreamTrait>(
        &self,
        db: &C,
        statement: Statement,
    ) -> impl Future<Output = Result<Self::Output, StoreError>> + Send;
}

struct QueryAll;
struct Execute;
struct QueryMap<F>(F);

impl Operation for QueryAll {
    type Output = Vec<QueryResult>;

    async fn run<C: ConnectionTrait + StreamTrait>(
        &self,
        db: &C,
        statement: Statement,
    ) -> Result<Self::Output, StoreError> {
        Ok(db.query_all_raw(statement).await?)
    }
}

impl Operation for Execute {
    type Output = u64;
    const RETRY_ON_DISCONNECT: bool = false;

    async fn run<C: ConnectionTrait + StreamTrait>(&self, db: &C, statement: Statement) -> Result<u64, StoreError> {
        Ok(db.execute_raw(statement).await?.rows_affected())
    }
}

impl<T: Send, F: Fn(&QueryResult) -> Result<T, StoreError> + Send + Sync> Operation for QueryMap<F> {
    type Output = Vec<T>;

    async fn run<C: ConnectionTrait + StreamTrait>(&self, db: &C, statement: Statement) -> Result<Vec<T>, StoreError> {
        let (mut rows, mut decoded) = (pin!(db.stream_raw(statement).await?), Vec::new());
        while let Some(row) = rows.try_next().await? {
            decoded.push((self.0)(&row)?);
        }
        Ok(decoded)
    }
}

async fn run_with_retry<O: Operation>(
    db: &DatabaseConnection,
    statement: impl Fn() -> Statement + Send,
    operation: &O,
) -> Result<O::Output, StoreError> {
    let mut attempt = 1;
    while !is_behind_pooler(db) {
        let mut statement = statement();
        let _running = plans::run(&mut statement);
        match operation.run(db, statement).await {
            // A relay's pool does not test connections before every use.
            Err(error)
                if O::RETRY_ON_DISCONNECT
                    && attempt < MAX_ATTEMPTS
                    && error.database_error().is_some_and(is_connection_lost) =>
            {
                attempt += 1;
            }
            // The default isolation level may be `SERIALIZABLE`. Retry at `READ COMMITTED`, which waits for concurrent
            // writers instead of failing.
            Err(error) if is_retryable(db, &error) => break,
            result => return result,
        }
    }
    attempt = 1;
    loop {
        let mut statement = statement();
        let _running = plans::run(&mut statement);
        match run_in_transaction(db, statement, operation).await {
            Err(error) if attempt < MAX_ATTEMPTS && is_retryable(db, &error) => attempt += 1,
            result => return result,
        }
    }
}

async fn run_in_transaction<O: Operation>(
    db: &DatabaseConnection,
    statement: Statement,
    operation: &O,
) -> Result<O::Output, StoreError> {
    let tx = begin(db, read_committed(db)).await?;
    if db.get_database_backend() == DbBackend::Postgres {
        tx.execute_unprepared(SET_IDLE_TIMEOUT).await?;
    }
    match operation.run(&*tx, statement).await {
        Ok(output) => {
            tx.commit().await.map_err(TxError::Commit)?;
            Ok(output)
        }
        Err(error) => {
            tx.abort().await;
            Err(error)
        }
    }
}

fn is_retryable(db: &DatabaseConnection, error: &StoreError) -> bool {
    error.database_error().is_some_and(|error: &DbErr| is_immediately_retryable(db.get_database_backend(), error))
}
