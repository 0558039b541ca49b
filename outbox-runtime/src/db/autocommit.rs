//! Runs single statements outside application transactions, retrying after conflicts and lost connections.
//!
//! Statements must be safe to run twice. A statement gets its own transaction behind a pooler, after a conflict,
//! and for a custom [`Plan`].
//!
//! The library's tables alternate between empty and large. PostgreSQL keeps a cached plan until the next `ANALYZE`, so
//! a plan that was made for an empty table would scan it throughout a burst. Bulk statements therefore run with
//! `SET LOCAL plan_cache_mode = force_custom_plan`, except while the backlog is known to be large.
//!
//! Statements that run per event keep their cached plans, because planning them doubles latency and costs a consumer a
//! third of its throughput. Most of their tables are padded with empty pages instead, and each lookup in those has only
//! one applicable index (`store/migrations`). The tests in `relay::plans` and `consumer::plans` count the buffers that
//! each event uses.

use std::pin::pin;

use futures_util::{TryStreamExt as _, future::BoxFuture};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, QueryResult, SqlErr, Statement, StreamTrait};

use super::{
    classify::{is_connection_lost, is_immediately_retryable},
    deadline,
    dedicated::PoolSelector,
    error::{StoreError, TxError},
    failover::reconnect_if_read_only,
    row::{Decode as _, FromRow},
    schemas::Schemas,
    transaction::{
        connection::ConnectionRef,
        enclosing::own_query,
        guard::{begin, default_options},
    },
    write_lock::WaiterPermit,
};

/// The idle timeout ends the transaction of a frozen process, which would otherwise keep its locks. JIT compilation
/// takes longer than any of these statements. Local settings are safe on shared pools and behind poolers.
pub(crate) const POSTGRES_SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
    SET LOCAL idle_in_transaction_session_timeout = '10s';
    SET LOCAL plan_cache_mode = force_custom_plan; SET LOCAL jit = off";

/// A pool, and how PostgreSQL plans a statement on it.
#[derive(Clone, Copy)]
pub(crate) enum Plan<'a> {
    /// The connection may reuse a plan until the next `ANALYZE`. If the tables were almost empty when it was made, it
    /// scans them. This is the default, for statements that are frequent and handle few rows.
    Cached(&'a DatabaseConnection),
    /// Plans for the current table sizes, at the cost of three round trips. For statements that handle many rows, where
    /// a stale plan takes quadratic time. PostgreSQL only replans statements that have a parameter.
    Custom(&'a DatabaseConnection),
}

impl<'a> From<&'a DatabaseConnection> for Plan<'a> {
    fn from(db: &'a DatabaseConnection) -> Self {
        Self::Cached(db)
    }
}

/// Must exceed the size of a relay's pool, because all of its connections may have been closed.
const MAX_ATTEMPTS: usize = 6;

/// Builds the statement of one attempt.
type Build<'a> = &'a (dyn Fn() -> Statement + Sync);

/// Returns all rows. Calls `statement` for each attempt, which avoids cloning large parameter lists.
pub(crate) async fn query_all(
    db: impl Into<Plan<'_>> + Send,
    statement: impl Fn() -> Statement + Send + Sync,
) -> Result<Vec<QueryResult>, StoreError> {
    collect_rows(db.into(), &statement).await
}

/// Decodes rows as they arrive, so that decoding overlaps with the query.
pub(crate) async fn query_map<T: Send>(
    db: impl Into<Plan<'_>> + Send,
    statement: impl Fn() -> Statement + Send + Sync,
    decode: impl Fn(&QueryResult) -> Result<T, StoreError> + Send + Sync,
) -> Result<Vec<T>, StoreError> {
    let mut decoder = Decoder { decode: &decode, rows: Vec::new() };
    run_with_retry(db.into(), &statement, Operation::Stream(&mut decoder)).await?;
    Ok(decoder.rows)
}

/// Returns the first row, if any.
pub(crate) async fn query_one(
    db: impl Into<Plan<'_>> + Send,
    statement: &Statement,
) -> Result<Option<QueryResult>, StoreError> {
    Ok(query(db.into(), statement).await?.into_iter().next())
}

pub(crate) async fn fetch_all<T: FromRow>(
    db: impl Into<Plan<'_>> + Send,
    statement: &Statement,
) -> Result<Vec<T>, StoreError> {
    Ok(query(db.into(), statement).await?.decode()?)
}

pub(crate) async fn fetch_optional<T: FromRow>(
    db: impl Into<Plan<'_>> + Send,
    statement: &Statement,
) -> Result<Option<T>, StoreError> {
    Ok(query_one(db, statement).await?.decode()?)
}

/// Runs a query that returns a row whenever the schema is complete.
pub(crate) async fn fetch_one<T: FromRow>(
    db: impl Into<Plan<'_>> + Send,
    statement: &Statement,
) -> Result<T, StoreError> {
    query_one(db, statement).await?.decode::<T>()?.ok_or(StoreError::NotMigrated)
}

/// Returns the number of affected rows. Does not retry after a lost connection.
pub(crate) async fn execute(db: &DatabaseConnection, statement: &Statement) -> Result<u64, StoreError> {
    let mut affected = 0;
    run_with_retry(db.into(), &|| statement.clone(), Operation::Execute(&mut affected)).await?;
    Ok(affected)
}

/// Runs an `INSERT` that [counts only a new row](super::Dialect::count_new), and returns whether there was one.
pub(crate) async fn insert_new(db: &DatabaseConnection, statement: &Statement) -> Result<bool, StoreError> {
    let result = execute(db, statement).await;
    match result.as_ref().err().and_then(StoreError::database_error).and_then(sea_orm::DbErr::sql_err) {
        Some(SqlErr::UniqueConstraintViolation(_)) => Ok(false),
        _ => Ok(result? > 0),
    }
}

/// Fails with [`StoreError::Setting`] if autocommit is off, which only MySQL allows.
///
/// Call this before the first [`execute`]. The write would stay uncommitted and keep its locks in the pool.
pub(crate) async fn check_enabled(db: &DatabaseConnection) -> Result<(), StoreError> {
    if db.get_database_backend() != DbBackend::MySql {
        return Ok(());
    }
    let show = Statement::from_string(DbBackend::MySql, "SHOW VARIABLES LIKE 'autocommit'");
    let Some(row) = query_one(db, &show).await? else { return Ok(()) };
    if row.try_get_by_index::<String>(1)? == "OFF" {
        let problem = "autocommit is off, so single statements are never committed".into();
        return Err(StoreError::Setting { problem, remedy: "SET GLOBAL autocommit = ON, then reconnect" });
    }
    Ok(())
}

/// Fails with [`StoreError::Setting`] if MySQL confirms commits that a crash can lose.
pub(crate) async fn check_flush(db: &DatabaseConnection) -> Result<(), StoreError> {
    // MariaDB also flushes every commit with 3.
    let sql = "SELECT 1 FROM DUAL WHERE @@innodb_flush_log_at_trx_commit NOT IN (1, 3)";
    if db.get_database_backend() == DbBackend::MySql
        && query_one(db, &Statement::from_string(DbBackend::MySql, sql)).await?.is_some()
    {
        let problem = "the server does not flush every commit, so consumers could miss events after a crash".into();
        return Err(StoreError::Setting { problem, remedy: "set `innodb_flush_log_at_trx_commit` to 1" });
    }
    Ok(())
}

async fn query(plan: Plan<'_>, statement: &Statement) -> Result<Vec<QueryResult>, StoreError> {
    collect_rows(plan, &|| statement.clone()).await
}

async fn collect_rows(plan: Plan<'_>, statement: Build<'_>) -> Result<Vec<QueryResult>, StoreError> {
    let mut rows = Vec::new();
    run_with_retry(plan, statement, Operation::Query(&mut rows)).await?;
    Ok(rows)
}

/// Receives the rows of a query as they arrive.
trait RowSink: Send {
    /// Discards the rows of an earlier attempt.
    fn clear(&mut self);
    fn push(&mut self, row: &QueryResult) -> Result<(), StoreError>;
}

struct Decoder<'a, T> {
    decode: &'a (dyn Fn(&QueryResult) -> Result<T, StoreError> + Sync),
    rows: Vec<T>,
}

impl<T: Send> RowSink for Decoder<'_, T> {
    fn clear(&mut self) {
        self.rows.clear();
    }

    fn push(&mut self, row: &QueryResult) -> Result<(), StoreError> {
        self.rows.push((self.decode)(row)?);
        Ok(())
    }
}

/// How to run a statement, and where to store its result.
enum Operation<'a> {
    /// Stores the number of affected rows.
    Execute(&'a mut u64),
    Query(&'a mut Vec<QueryResult>),
    Stream(&'a mut dyn RowSink),
}

impl Operation<'_> {
    /// Returns whether to retry after a lost connection. The first attempt may have committed, in which case a retry
    /// would report the wrong number of affected rows.
    fn retries_on_disconnect(&self) -> bool {
        !matches!(self, Self::Execute(_))
    }

    /// `streaming` is the same connection as `db`. It is `None` if a stream of rows could not be dropped safely.
    async fn run<C: StreamTrait>(
        &mut self,
        db: ConnectionRef<'_>,
        streaming: Option<&C>,
        statement: Statement,
    ) -> Result<(), StoreError> {
        match self {
            Self::Execute(affected) => **affected = db.execute_raw(statement).await?.rows_affected(),
            Self::Query(rows) => **rows = db.query_all_raw(statement).await?,
            Self::Stream(sink) => {
                sink.clear();
                let Some(db) = streaming else {
                    return db.query_all_raw(statement).await?.into_iter().try_for_each(|row| sink.push(&row));
                };
                let mut rows = pin!(db.stream_raw(statement).await?);
                while let Some(row) = rows.try_next().await? {
                    sink.push(&row)?;
                }
            }
        }
        Ok(())
    }
}

/// Qualifies the tables of a statement that runs directly on a pool.
fn qualify(selector: &PoolSelector<'_>, mut statement: Statement) -> Statement {
    if let Some(schemas) = Schemas::of(selector) {
        schemas.qualify(&mut statement);
    }
    statement
}

/// Returns whether one of the library's SQLite statements changes rows. The keyword may follow a `WITH` clause.
fn is_write(sql: &str) -> bool {
    sql.split_ascii_whitespace().any(|word| matches!(word, "INSERT" | "REPLACE" | "UPDATE" | "DELETE"))
}

fn run_with_retry<'a>(
    plan: Plan<'a>,
    statement: Build<'a>,
    mut operation: Operation<'a>,
) -> BoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        let (Plan::Cached(db) | Plan::Custom(db)) = plan;
        let selector = PoolSelector::new(db);
        let mut needs_transaction = match plan {
            Plan::Cached(_) => selector.requested().is_behind_pooler(),
            Plan::Custom(_) => db.get_database_backend() == DbBackend::Postgres,
        };
        let mut attempt = 1;
        loop {
            let statement = qualify(&selector, statement());
            let mut pool = None;
            let result = if needs_transaction {
                run_in_transaction(db, statement, &mut operation).await
            } else {
                let needs_write_lock = db.get_database_backend() == DbBackend::Sqlite && is_write(&statement.sql);
                let _waiter = if needs_write_lock { WaiterPermit::acquire(selector.requested()).await? } else { None };
                let selected = *pool.insert(selector.select().await?);
                let streaming = (!deadline::applies_to(selected)).then_some(selected.db);
                own_query(operation.run(ConnectionRef::pool(selected.db), streaming, statement)).await
            };
            let error = result.as_ref().err().and_then(StoreError::database_error).filter(|_| attempt < MAX_ATTEMPTS);
            if let (Some(pool), Some(error)) = (pool, error)
                && selector.must_repeat(pool, error).await
            {
                continue;
            }
            match error {
                // A relay's pool does not test connections before every use.
                Some(error) if operation.retries_on_disconnect() && is_connection_lost(error) => {}
                // The default isolation level may be `SERIALIZABLE`. Retry at `READ COMMITTED`, which waits for
                // concurrent writers instead of failing.
                Some(error) if is_immediately_retryable(db.get_database_backend(), error) => needs_transaction = true,
                Some(error) => {
                    reconnect_if_read_only(db, error);
                    return result;
                }
                None => return result,
            }
            attempt += 1;
        }
    })
}

async fn run_in_transaction(
    db: &DatabaseConnection,
    statement: Statement,
    operation: &mut Operation<'_>,
) -> Result<(), StoreError> {
    let tx = begin(db, default_options(db)).await?;
    if db.get_database_backend() == DbBackend::Postgres {
        tx.execute_unprepared(POSTGRES_SETTINGS).await?;
    }
    match operation.run(ConnectionRef::transaction(&tx), tx.unguarded(), statement).await {
        Ok(()) => Ok(tx.commit().await.map_err(TxError::from_commit)?),
        Err(error) => {
            tx.abort().await;
            Err(error)
        }
    }
}
