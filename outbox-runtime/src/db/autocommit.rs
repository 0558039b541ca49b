//! A statement by itself, outside any transaction of the program's.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use sea_orm::{
    ConnectionTrait, DatabaseConnection, DbBackend, DbErr, IsolationLevel, QueryResult, Statement, StreamTrait,
    TransactionOptions,
};

use super::{
    StoreError, TxError, begin,
    classify::{is_connection_lost, is_immediately_retryable},
    plans,
};
use crate::store::dialect::PATIENCE;

/// For deadlocks, and connections that have ended: a relay has three.
const TRIES: usize = 5;

/// The rows of what `statement` builds, which is built again for each try: a copy of a long list costs as much.
pub(crate) async fn query_all(
    db: &DatabaseConnection,
    statement: impl Fn() -> Statement + Send,
) -> Result<Vec<QueryResult>, StoreError> {
    surely(db, statement, &Rows).await
}

/// What `decode` makes of the rows, while the server still looks for the next ones.
pub(crate) async fn query_map<T: Send>(
    db: &DatabaseConnection,
    statement: impl Fn() -> Statement + Send,
    decode: impl Fn(&QueryResult) -> Result<T, StoreError> + Send + Sync,
) -> Result<Vec<T>, StoreError> {
    surely(db, statement, &Decoded(decode)).await
}

/// Its first row.
pub(crate) async fn query_one(
    db: &DatabaseConnection,
    statement: &Statement,
) -> Result<Option<QueryResult>, StoreError> {
    Ok(query_all(db, || statement.clone()).await?.into_iter().next())
}

/// How many rows it changed.
pub(crate) async fn execute(db: &DatabaseConnection, statement: &Statement) -> Result<u64, StoreError> {
    surely(db, || statement.clone(), &Changed).await
}

/// What is wanted of a statement.
trait Wanted: Sync {
    type Answer: Send;
    /// After a lost connection it may be run again: rows are found again, how many were changed is not.
    const IS_FOUND_AGAIN: bool = true;

    fn ask<C: ConnectionTrait + StreamTrait>(
        &self,
        db: &C,
        statement: Statement,
    ) -> impl Future<Output = Result<Self::Answer, StoreError>> + Send;
}

struct Rows;
struct Changed;
struct Decoded<F>(F);

impl Wanted for Rows {
    type Answer = Vec<QueryResult>;

    async fn ask<C: ConnectionTrait + StreamTrait>(
        &self,
        db: &C,
        statement: Statement,
    ) -> Result<Self::Answer, StoreError> {
        Ok(db.query_all_raw(statement).await?)
    }
}

impl Wanted for Changed {
    type Answer = u64;
    const IS_FOUND_AGAIN: bool = false;

    async fn ask<C: ConnectionTrait + StreamTrait>(&self, db: &C, statement: Statement) -> Result<u64, StoreError> {
        Ok(db.execute_raw(statement).await?.rows_affected())
    }
}

impl<T: Send, F: Fn(&QueryResult) -> Result<T, StoreError> + Send + Sync> Wanted for Decoded<F> {
    type Answer = Vec<T>;

    async fn ask<C: ConnectionTrait + StreamTrait>(&self, db: &C, statement: Statement) -> Result<Vec<T>, StoreError> {
        let (mut rows, mut decoded) = (pin!(db.stream_raw(statement).await?), Vec::new());
        while let Some(row) = rows.try_next().await? {
            decoded.push((self.0)(&row)?);
        }
        Ok(decoded)
    }
}

async fn surely<W: Wanted>(
    db: &DatabaseConnection,
    statement: impl Fn() -> Statement + Send,
    wanted: &W,
) -> Result<W::Answer, StoreError> {
    let mut tries = 1;
    while !is_behind_pooler(db) {
        let mut statement = statement();
        let _running = plans::run(&mut statement);
        match wanted.ask(db, statement).await {
            // A relay's connections are not asked whether they live before each use.
            Err(error)
                if W::IS_FOUND_AGAIN && tries < TRIES && error.database_error().is_some_and(is_connection_lost) =>
            {
                tries += 1;
            }
            // A database whose default isolation is serializable refuses what met something else; READ COMMITTED waits.
            Err(error) if may_be_run_again(db, &error) => break,
            outcome => return outcome,
        }
    }
    tries = 1;
    loop {
        let mut statement = statement();
        let _running = plans::run(&mut statement);
        match inside_a_transaction(db, statement, wanted).await {
            Err(error) if tries < TRIES && may_be_run_again(db, &error) => tries += 1,
            outcome => return outcome,
        }
    }
}

async fn inside_a_transaction<W: Wanted>(
    db: &DatabaseConnection,
    statement: Statement,
    wanted: &W,
) -> Result<W::Answer, StoreError> {
    let isolation_level = Some(IsolationLevel::ReadCommitted);
    let tx = begin(db, TransactionOptions { isolation_level, ..Default::default() }).await?;
    if db.get_database_backend() == DbBackend::Postgres {
        tx.execute_unprepared(PATIENCE).await?;
    }
    match wanted.ask(&*tx, statement).await {
        Ok(answer) => {
            tx.commit().await.map_err(TxError::Commit)?;
            Ok(answer)
        }
        Err(error) => {
            if let Err(error) = tx.rollback().await {
                crate::telemetry::detail!(%error, "ROLLBACK failed");
            }
            Err(error)
        }
    }
}

/// After a failed COMMIT too: these statements may be run twice.
fn may_be_run_again(db: &DatabaseConnection, error: &StoreError) -> bool {
    error.database_error().is_some_and(|error: &DbErr| is_immediately_retryable(db.get_database_backend(), error))
}

/// Without a statement cache, which is what a pooler in transaction mode needs, the driver prepares each statement in
/// one step and runs it in the next. Such a pooler may send the second step to another server, where there is no such
/// statement, or somebody else's; inside a transaction both go to one. The names of statements begin anew in each program,
/// so those that others left on a server are removed first.
#[cfg(feature = "postgres")]
pub(crate) fn is_behind_pooler(db: &DatabaseConnection) -> bool {
    use std::sync::{PoisonError, RwLock, Weak};

    use sea_orm::{DatabaseConnectionType::SqlxPostgresPoolConnection, sqlx::postgres::PgConnectOptions};

    /// The last settings that were asked. While they are known here no others have their address.
    static KNOWN: RwLock<(Weak<PgConnectOptions>, bool)> = RwLock::new((Weak::new(), false));

    if !matches!(db.inner, SqlxPostgresPoolConnection(_)) {
        return false;
    }
    let options = db.get_postgres_connection_pool().connect_options();
    let known = KNOWN.read().unwrap_or_else(PoisonError::into_inner);
    if known.0.as_ptr() == std::sync::Arc::as_ptr(&options) {
        return known.1;
    }
    drop(known);
    let is_behind = has_no_statement_cache(&options);
    *KNOWN.write().unwrap_or_else(PoisonError::into_inner) = (std::sync::Arc::downgrade(&options), is_behind);
    is_behind
}

#[cfg(not(feature = "postgres"))]
pub(crate) fn is_behind_pooler(_: &DatabaseConnection) -> bool {
    false
}

/// The driver has no question for it.
#[cfg(feature = "postgres")]
fn has_no_statement_cache(options: &sea_orm::sqlx::postgres::PgConnectOptions) -> bool {
    format!("{options:?}").contains("statement_cache_capacity: 0,")
}

#[cfg(all(test, feature = "postgres"))]
mod tests {
    use super::*;

    #[test]
    fn the_statement_cache_is_seen() {
        let options = |url: &str| url.parse().map(|options| has_no_statement_cache(&options)).ok();
        assert_eq!(options("postgres://localhost/db"), Some(false));
        assert_eq!(options("postgres://localhost/db?statement-cache-capacity=10"), Some(false));
        assert_eq!(options("postgres://localhost/db?statement-cache-capacity=0"), Some(true));
    }
}
