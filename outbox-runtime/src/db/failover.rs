//! Replaces pooled connections to a server that has become read-only.
//!
//! After a failover, the old primary may stay up. Its connections still answer pings, so a pool would keep them until
//! their maximum lifetime, although new connections reach the new primary.
//!
//! A rejected write of a relay, a consumer, `save` on a pool or `transact` triggers the replacement, but one in a plain
//! `DatabaseTransaction` does not. An idle service checks the server's setting whenever it checks for work.
#![cfg_attr(not(any(feature = "postgres", feature = "mysql")), allow(unused, reason = "SQLite has no failover"))]

use std::time::Duration;

use sea_orm::{
    DatabaseConnection, DbErr,
    sqlx::{Database, Executor as _, Pool},
};
use tokio::time::{sleep, timeout};

use super::{
    classify::is_read_only,
    context::PoolContext,
    dedicated::{Dedicated, RawQuery},
    dialect::Dialect,
};

/// Returns a row if the server is read-only. Ignores session settings, which the application has chosen.
#[cfg(feature = "postgres")]
pub(crate) const POSTGRES_READ_ONLY: &str = "SELECT 1 FROM pg_settings
    WHERE name = 'default_transaction_read_only' AND (reset_val = 'on' OR pg_is_in_recovery())";
/// Recent versions of MariaDB report `read_only` as a name instead of a number.
#[cfg(feature = "mysql")]
const MYSQL_READ_ONLY: &str =
    "SELECT 1 FROM DUAL WHERE CONCAT(@@global.read_only) NOT IN ('0', 'OFF') OR @@global.innodb_read_only";

/// Lets failed operations return their connections, and limits the rate of reconnects while there is no primary.
const SWEEP_DELAY: Duration = Duration::from_millis(250);
/// A plain `DatabaseTransaction` does not reveal its pool, so its errors cannot start a sweep. A relay therefore also
/// sweeps the application's pool, and repeats that until new connections are writable.
const MAX_PARENT_SWEEPS: u32 = 8;
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// Starts closing the pool's connections to read-only servers, if such a server may have caused `error`.
pub(crate) fn reconnect_if_read_only(db: &DatabaseConnection, error: &DbErr) {
    if is_read_only(error) {
        reconnect(db, 1);
    }
}

/// Returns the condition that the session cannot write.
pub(super) fn is_read_only_sql(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Postgres => "current_setting('transaction_read_only') = 'on'",
        Dialect::MySql => "(CONCAT(@@global.read_only) NOT IN ('0', 'OFF') OR @@global.innodb_read_only)",
        Dialect::Sqlite => "1 = 0",
    }
}

pub(super) fn reconnect(db: &DatabaseConnection, max_sweeps: u32) {
    #[cfg(feature = "postgres")]
    if matches!(db.inner, sea_orm::DatabaseConnectionType::SqlxPostgresPoolConnection(_)) {
        start_sweep(db, db.get_postgres_connection_pool(), max_sweeps, |connection| {
            connection.fetch_all(POSTGRES_READ_ONLY)
        });
    }
    #[cfg(feature = "mysql")]
    if matches!(db.inner, sea_orm::DatabaseConnectionType::SqlxMySqlPoolConnection(_)) {
        start_sweep(db, db.get_mysql_connection_pool(), max_sweeps, |connection| connection.fetch_all(MYSQL_READ_ONLY));
    }
}

/// The part of a pool's context that exists while the pool is being swept.
struct RunningSweep {
    _pool: DatabaseConnection,
}

fn start_sweep<DB: Database>(db: &DatabaseConnection, pool: &Pool<DB>, max_sweeps: u32, read_only: RawQuery<DB>) {
    let context = PoolContext::of(db);
    if let Some(dedicated) = context.get::<Dedicated>() {
        reconnect(dedicated.application().db, MAX_PARENT_SWEEPS);
        // A sweep would open a connection, for which the role may have no room.
        if pool.size() == 0 {
            return;
        }
    }
    let Ok(running) = context.try_insert(RunningSweep { _pool: db.clone() }) else { return };
    let pool = pool.clone();
    crate::task::spawn(async move {
        let _running = running;
        for round in 1..=max_sweeps {
            sleep(SWEEP_DELAY * round).await;
            let closed = sweep(&pool, read_only).await;
            if closed == 0 {
                break;
            }
            tracing::warn!(closed, "database server is read-only; reconnecting in case of a failover");
        }
    });
}

/// Returns the number of closed connections.
async fn sweep<DB: Database>(pool: &Pool<DB>, read_only: RawQuery<DB>) -> u32 {
    let mut closed = 0;
    // The pool hands out idle connections in turn. One that is missed causes another error, and another sweep.
    for _ in 0..pool.size().max(1) {
        let Ok(mut connection) = pool.acquire().await else { break };
        if !matches!(timeout(QUERY_TIMEOUT, read_only(&mut connection)).await, Ok(Ok(rows)) if rows.is_empty()) {
            connection.close_on_drop();
            closed += 1;
        }
    }
    closed
}
