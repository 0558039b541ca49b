//! The databases that an exploration creates, empties for each seed and drops.

use std::{mem, sync::Arc, thread, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::{ConnectionTrait as _, Database, DatabaseConnection, DbBackend, DbErr, Statement};
use tokio::{runtime, sync::Mutex, time::timeout};
use uuid::Uuid;

use super::{error::TestError, pool_check::PoolCheck};
use crate::{admin::migrations::migrate, event::BoxError};

/// How long a pool waits for the connections that are in use, before the server ends them.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);
/// How long a cancelled exploration can block its thread to drop a database.
const DROP_TIMEOUT: Duration = Duration::from_secs(30);

/// Avoids the checkpoint that dropping a PostgreSQL database forces.
const DROP_SCHEMAS: &str = "DO $$ DECLARE doomed text; BEGIN
    FOR doomed IN SELECT nspname FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname <> 'information_schema' LOOP
      EXECUTE format('DROP SCHEMA IF EXISTS %I CASCADE', doomed);
    END LOOP;
    CREATE SCHEMA public;
  END $$";

tokio::task_local! {
    static DATABASES: Arc<Databases>;
}

/// Returns a fresh database with the library's tables, for one run of an [exploration](crate::testing::explore).
///
/// On PostgreSQL, MySQL and MariaDB, this creates a database named `outbox_test_…` on the server of `url`, so the user
/// needs the privilege to create databases. **The database that `url` names is never changed.** Any SQLite URL results
/// in a new database in memory. Each call in a run returns another database.
///
/// On PostgreSQL, MySQL and MariaDB, a query on the pool fails inside a handler or `transact` closure of that pool. The
/// exploration then fails and names the caller, even if the application ignores the error. The library's own reads,
/// such as a root's `read`, are exempt. A query in a spawned task, or during a transaction from `db.begin()`, is not
/// detected. SQLite's pool has one connection, so any query on it inside a transaction times out.
///
/// Except on SQLite, the exploration closes the pool after each seed, even if a spawned server still has a clone of it.
/// It drops the database when it passes, fails or is cancelled. Only a killed process leaves the database behind.
///
/// ```
/// use outbox_runtime::{prelude::*, testing::{self, TestError, TestService, explore}};
///
/// async fn service_starts() -> Result<(), TestError> {
///     explore(async || {
///         let db = testing::database("postgres://postgres@localhost/postgres").await?;
///         // Run the application's migrations here.
///         TestService::new(Service::builder(db)).await?.settle().await?;
///         Ok(())
///     })
///     .await
/// }
/// ```
///
/// # Errors
///
/// Returns [`TestError::Other`] if the database cannot be created or migrated. Returns [`TestError::Invalid`] for
/// the URL of a server outside the task of an exploration, because nothing would drop the database.
pub async fn database(url: &str) -> Result<DatabaseConnection, TestError> {
    open(url).await
}

fn open(url: &str) -> BoxFuture<'_, Result<DatabaseConnection, TestError>> {
    Box::pin(async move {
        let db = if url.starts_with("sqlite:") {
            connect("sqlite::memory:").await.map_err(failed)?
        } else if let Ok(databases) = DATABASES.try_with(Arc::clone) {
            databases.open(url).await.map_err(failed)?
        } else {
            return Err(TestError::Invalid(
                "call `testing::database` in the closure of `explore`; for a single run, add `.seeds(1)`".into(),
            ));
        };
        migrate(&db).await.map_err(failed)?;
        Ok(db)
    })
}

/// Describes a query of the current run that has used a pool inside one of its transactions.
pub(super) async fn refused_query() -> Option<String> {
    let databases = DATABASES.try_with(Arc::clone).ok()?;
    let all = databases.0.lock().await;
    all.iter().filter(|owned| owned.pool.is_some()).find_map(|owned| owned.check.failure())
}

/// The databases of one exploration.
#[derive(Default)]
pub(super) struct Databases(Mutex<Vec<Owned>>);

impl Databases {
    /// Runs one seed, and then closes its pools.
    pub(super) async fn lend<T>(self: &Arc<Self>, run: impl Future<Output = T>) -> T {
        let result = DATABASES.scope(Arc::clone(self), run).await;
        for owned in &mut *self.0.lock().await {
            if let Some(pool) = owned.pool.take() {
                let _ = timeout(CLOSE_TIMEOUT, Box::pin(pool.close())).await;
            }
        }
        result
    }

    async fn open(&self, url: &str) -> Result<DatabaseConnection, DbErr> {
        let mut all = self.0.lock().await;
        if let Some(unused) = all.iter_mut().find(|owned| owned.url == url && owned.pool.is_none()) {
            return unused.open(false).await;
        }
        // It is listed before it exists, so that a cancellation cannot leave it behind.
        let name = format!("outbox_test_{}", Uuid::now_v7().simple());
        all.push(Owned { url: url.to_owned(), name, pool: None, check: Arc::default() });
        all.last_mut().ok_or(DbErr::RecordNotInserted)?.open(true).await
    }

    pub(super) async fn remove(&self) -> Result<(), TestError> {
        let mut all = self.0.lock().await;
        let mut result = Ok(());
        for owned in &*all {
            result = result.and(owned.remove().await);
        }
        all.clear();
        result.map_err(failed)
    }
}

impl Drop for Databases {
    fn drop(&mut self) {
        // The exploration was cancelled, and its runtime may never run another task.
        for owned in mem::take(self.0.get_mut()) {
            let remove = move || {
                if let Ok(runtime) = runtime::Builder::new_current_thread().enable_all().build() {
                    let _ = runtime.block_on(async { timeout(DROP_TIMEOUT, Box::pin(owned.remove())).await });
                }
            };
            let _ = thread::Builder::new().spawn(remove).map(thread::JoinHandle::join);
        }
    }
}

struct Owned {
    /// The URL that the test has passed, which names another database.
    url: String,
    name: String,
    /// Set while a run uses the database.
    pool: Option<DatabaseConnection>,
    check: Arc<PoolCheck>,
}

impl Owned {
    async fn open(&mut self, is_new: bool) -> Result<DatabaseConnection, DbErr> {
        let name = &self.name;
        let server = connect(&self.url).await?;
        let is_postgres = server.get_database_backend() == DbBackend::Postgres;
        self.end_sessions(&server).await?;
        if !is_postgres {
            server.execute_unprepared(&format!("DROP DATABASE IF EXISTS {name}")).await?;
            server.execute_unprepared(&format!("CREATE DATABASE {name}")).await?;
        } else if is_new {
            server.execute_unprepared(&format!("CREATE DATABASE {name} TEMPLATE template0")).await?;
            server.execute_unprepared(&format!("ALTER DATABASE {name} SET synchronous_commit = off")).await?;
        }
        server.close().await?;

        self.check = Arc::default();
        let db = Arc::clone(&self.check).connect(with_database(&self.url, name)).await?;
        let sql = if is_postgres { "SELECT current_database()::text" } else { "SELECT CAST(DATABASE() AS CHAR)" };
        if !texts(&db, sql).await?.contains(name) {
            return Err(DbErr::Custom(format!("the URL does not lead to `{name}`; connect without a proxy")));
        }
        if is_postgres && !is_new {
            db.execute_unprepared(DROP_SCHEMAS).await?;
        }
        self.pool = Some(db.clone());
        Ok(db)
    }

    async fn remove(&self) -> Result<(), DbErr> {
        let server = connect(&self.url).await?;
        self.end_sessions(&server).await?;
        server.execute_unprepared(&format!("DROP DATABASE IF EXISTS {}", self.name)).await?;
        server.close().await
    }

    /// Ends the connections that the tasks of an earlier run still hold, and with them their locks.
    async fn end_sessions(&self, server: &DatabaseConnection) -> Result<(), DbErr> {
        let name = &self.name;
        if server.get_database_backend() == DbBackend::Postgres {
            let sessions = format!("pg_stat_activity WHERE datname = '{name}' AND usename = session_user");
            server.execute_unprepared(&format!("SELECT pg_terminate_backend(pid) FROM {sessions}")).await?;
        } else {
            let sql = format!("SELECT CAST(id AS CHAR) FROM information_schema.processlist WHERE db = '{name}'");
            for id in texts(server, &sql).await? {
                // The session may have ended meanwhile.
                let _ = server.execute_unprepared(&format!("KILL {id}")).await;
            }
        }
        Ok(())
    }
}

fn connect(url: &str) -> BoxFuture<'static, Result<DatabaseConnection, DbErr>> {
    Box::pin(Database::connect(url.to_owned()))
}

async fn texts(db: &DatabaseConnection, sql: &str) -> Result<Vec<String>, DbErr> {
    let rows = db.query_all_raw(Statement::from_string(db.get_database_backend(), sql)).await?;
    rows.iter().map(|row| row.try_get_by_index(0)).collect()
}

/// Replaces the database in the URL of a server.
fn with_database(url: &str, name: &str) -> String {
    let (address, query) = url.split_once('?').unwrap_or((url, ""));
    let server: Vec<_> = address.split('/').take(3).collect();
    let options: Vec<_> = query.split('&').filter(|option| !option.starts_with("dbname=")).collect();
    format!("{}/{name}?{}", server.join("/"), options.join("&"))
}

fn failed(error: impl Into<BoxError>) -> TestError {
    TestError::Other(
        anyhow::Error::from_boxed(error.into()).context(
            "failed to create or drop the test's database; check the URL, and that its user may create databases",
        ),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_keeps_everything_except_its_database() {
        assert_eq!(with_database("mysql://ada:pw@host:1", "new"), "mysql://ada:pw@host:1/new?");
        assert_eq!(with_database("postgres:///shop?host=/run&dbname=shop", "new"), "postgres:///new?host=/run");
    }
}
