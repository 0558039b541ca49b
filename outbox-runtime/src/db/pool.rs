//! A small connection pool for a relay, so that application load cannot delay its lease renewals.
#![cfg_attr(not(any(feature = "postgres", feature = "mysql")), allow(dead_code, reason = "SQLite shares its pool"))]

use std::{
    collections::BTreeMap,
    ptr,
    sync::{Arc, PoisonError, RwLock},
    time::Duration,
};

use futures_util::future::BoxFuture;
use sea_orm::{
    DatabaseConnection, DatabaseConnectionType,
    sqlx::{self, Connection, Database, Pool},
};
use tokio::{sync::watch, task::JoinHandle, time::timeout};

use crate::telemetry::quiet;

/// Enough for a read, a completion and a renewal at the same time.
const MAX_CONNECTIONS: u32 = 3;
/// Without a limit, sqlx would keep a connection's slot until its cancelled statement finishes.
const PING_TIMEOUT: Duration = Duration::from_secs(3);
/// Idle time after which a connection is checked before use. Must be below the `wait_timeout` set on MySQL.
const CHECK_AFTER_IDLE: Duration = Duration::from_secs(8);
/// How often to copy the application pool's connect options, which change when credentials rotate.
const OPTIONS_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// Limits how long a session may stay idle in a transaction or wait for a row lock, in seconds.
///
/// MySQL has no idle timeout specific to transactions. Its `wait_timeout` also closes idle pooled connections.
#[cfg(feature = "mysql")]
const MYSQL_SESSION_TIMEOUTS: &str =
    "SET /*M! idle_transaction_timeout=10, */ /*!80000 wait_timeout=10, */ innodb_lock_wait_timeout=3";

type Options<DB> = <<DB as Database>::Connection as Connection>::Options;
type Ping<DB> = fn(&mut <DB as Database>::Connection) -> BoxFuture<'_, Result<(), sqlx::Error>>;

/// The address of each dedicated pool, and the application's pool that it was derived from.
static DEDICATED: RwLock<BTreeMap<usize, DatabaseConnection>> = RwLock::new(BTreeMap::new());

/// Returns the application's pool if `pool` is a dedicated one.
pub(super) fn parent_of<DB: Database>(pool: &Pool<DB>) -> Option<DatabaseConnection> {
    DEDICATED.read().unwrap_or_else(PoisonError::into_inner).get(&address(pool)).cloned()
}

/// Returns the pool that `db` was derived from, or else `db`.
pub(super) fn application_pool(db: &DatabaseConnection) -> DatabaseConnection {
    DEDICATED.read().unwrap_or_else(PoisonError::into_inner).get(&PoolInfo::of(db).address).unwrap_or(db).clone()
}

/// Returns whether a cancelled statement on `db` must be finished in a background task.
///
/// sqlx's MySQL driver can lose track of the response to a cancelled statement, and the connection then hangs (sqlx
/// issue 563). On PostgreSQL, a cancelled statement that fails makes the pool discard its connection without notifying
/// the server, and over rustls that waits forever for a read. A dedicated pool closes such connections itself, so that
/// an unresponsive one cannot keep its slot.
pub(super) fn must_finish_statements(db: &DatabaseConnection) -> bool {
    match &db.inner {
        #[cfg(feature = "postgres")]
        DatabaseConnectionType::SqlxPostgresPoolConnection(_) => parent_of(db.get_postgres_connection_pool()).is_none(),
        #[cfg(feature = "mysql")]
        DatabaseConnectionType::SqlxMySqlPoolConnection(_) => parent_of(db.get_mysql_connection_pool()).is_none(),
        _ => false,
    }
}

/// Starts closing the connections of `db` that are not in use.
pub(crate) fn close_idle_connections(db: &DatabaseConnection) {
    #[cfg(feature = "postgres")]
    if matches!(db.inner, DatabaseConnectionType::SqlxPostgresPoolConnection(_)) {
        close_idle(db.get_postgres_connection_pool());
    }
    #[cfg(feature = "mysql")]
    if matches!(db.inner, DatabaseConnectionType::SqlxMySqlPoolConnection(_)) {
        close_idle(db.get_mysql_connection_pool());
    }
    #[cfg(not(any(feature = "postgres", feature = "mysql")))]
    let _ = db;
}

fn close_idle<DB: Database>(pool: &Pool<DB>) {
    while let Some(mut connection) = pool.try_acquire() {
        connection.close_on_drop();
    }
}

/// Identifies a pool by the address of its options, which are part of the allocation that its clones share.
pub(super) fn address<DB: Database>(pool: &Pool<DB>) -> usize {
    ptr::from_ref(pool.options()).addr()
}

/// The identity and limits of a pool.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct PoolInfo {
    pub(super) address: usize,
    pub(super) size: usize,
    pub(super) acquire_timeout: Duration,
}

impl PoolInfo {
    #[allow(clippy::match_wildcard_for_single_variants, reason = "the variants depend on SeaORM's features")]
    pub(super) fn of(db: &DatabaseConnection) -> Self {
        match &db.inner {
            #[cfg(feature = "postgres")]
            DatabaseConnectionType::SqlxPostgresPoolConnection(_) => Self::new(db.get_postgres_connection_pool()),
            #[cfg(feature = "mysql")]
            DatabaseConnectionType::SqlxMySqlPoolConnection(_) => Self::new(db.get_mysql_connection_pool()),
            #[cfg(feature = "sqlite")]
            DatabaseConnectionType::SqlxSqlitePoolConnection(_) => Self::new(db.get_sqlite_connection_pool()),
            _ => Self { address: 0, size: usize::MAX, acquire_timeout: Duration::MAX },
        }
    }

    fn new<DB: Database>(pool: &Pool<DB>) -> Self {
        let size = usize::try_from(pool.options().get_max_connections()).unwrap_or(usize::MAX);
        Self { address: address(pool), size, acquire_timeout: pool.options().get_acquire_timeout() }
    }
}

/// Lists a pool in [`DEDICATED`], and keeps it allocated so that no other pool can have its address.
struct Registration<DB: Database>(Pool<DB>);

impl<DB: Database> Registration<DB> {
    fn new(pool: &Pool<DB>, parent: DatabaseConnection) -> Self {
        DEDICATED.write().unwrap_or_else(PoisonError::into_inner).insert(address(pool), parent);
        Self(pool.clone())
    }
}

impl<DB: Database> Drop for Registration<DB> {
    fn drop(&mut self) {
        DEDICATED.write().unwrap_or_else(PoisonError::into_inner).remove(&address(&self.0));
    }
}

pub(crate) struct RelayPool {
    pub(crate) db: DatabaseConnection,
    /// A dedicated pool of one connection, for an idle relay. `None` if the application's pool is used.
    pub(crate) single: Option<DatabaseConnection>,
    /// A dedicated pool closes when all clones of this are dropped, or when the application's pool closes.
    pub(crate) in_use: watch::Receiver<()>,
    /// Finishes once the dedicated pool has closed. `None` if the application's pool is used.
    pub(crate) closed: Option<JoinHandle<()>>,
}

impl RelayPool {
    /// Creates a dedicated pool with the options of `db`.
    ///
    /// Uses `db` itself if it is no larger, since the server may have no connections to spare. Also uses it on SQLite,
    /// where another pool could open a different in-memory database.
    pub(crate) fn new(db: &DatabaseConnection) -> Self {
        Self::named(db, "outbox relay")
    }

    /// Like [`new`](Self::new), but sets the `application_name` of its PostgreSQL sessions.
    #[cfg_attr(not(feature = "postgres"), allow(unused_variables, reason = "only PostgreSQL names its sessions"))]
    pub(super) fn named(db: &DatabaseConnection, name: &'static str) -> Self {
        let dedicated = match &db.inner {
            #[cfg(feature = "postgres")]
            DatabaseConnectionType::SqlxPostgresPoolConnection(_) => Self::dedicated(
                db.get_postgres_connection_pool(),
                move |options: sqlx::postgres::PgConnectOptions| options.application_name(name),
                |connection| Box::pin(connection.ping()),
                sea_orm::SqlxPostgresConnector::from_sqlx_postgres_pool,
            ),
            #[cfg(feature = "mysql")]
            DatabaseConnectionType::SqlxMySqlPoolConnection(_) => Self::dedicated(
                db.get_mysql_connection_pool(),
                |options| options,
                |connection| {
                    Box::pin(async move { sqlx::Executor::execute(connection, MYSQL_SESSION_TIMEOUTS).await.map(drop) })
                },
                sea_orm::SqlxMySqlConnector::from_sqlx_mysql_pool,
            ),
            _ => None,
        };
        dedicated.unwrap_or_else(|| Self { db: db.clone(), single: None, in_use: watch::channel(()).1, closed: None })
    }

    fn dedicated<DB: Database>(
        parent: &Pool<DB>,
        customize: impl Fn(Options<DB>) -> Options<DB> + Send + Sync + 'static,
        ping: Ping<DB>,
        wrap: fn(Pool<DB>) -> DatabaseConnection,
    ) -> Option<Self> {
        if parent.options().get_max_connections() <= MAX_CONNECTIONS {
            return None;
        }
        let mut options = parent.connect_options();
        let pool_options = parent
            .options()
            .clone()
            .min_connections(0)
            // Ping on release instead, where the round trip does not add to an event's latency.
            .test_before_acquire(false)
            .after_release(move |connection, _| {
                Box::pin(async move {
                    let reply = timeout(PING_TIMEOUT, quiet(ping(connection))).await;
                    // Unlike an error, `false` closes the connection gracefully. See `must_finish_statements`.
                    reply.map(|reply| reply.is_ok()).map_err(|_| sqlx::Error::PoolTimedOut)
                })
            })
            .before_acquire(move |connection, metadata| {
                Box::pin(async move {
                    if metadata.idle_for < CHECK_AFTER_IDLE {
                        return Ok(true);
                    }
                    let reply = timeout(PING_TIMEOUT, ping(connection)).await;
                    reply.map(|reply| reply.is_ok()).map_err(|_| sqlx::Error::PoolTimedOut)
                })
            });
        let pools = [MAX_CONNECTIONS, 1].map(|size| {
            pool_options.clone().max_connections(size).connect_lazy_with(customize(options.as_ref().clone()))
        });
        let (users, in_use) = watch::channel(());
        let [db, single] = pools.clone().map(wrap);
        let parent = parent.clone();
        let registrations = pools.each_ref().map(|pool| Registration::new(pool, wrap(parent.clone())));
        let closed = tokio::spawn(async move {
            let mut refresh = tokio::time::interval(OPTIONS_REFRESH_INTERVAL);
            loop {
                tokio::select! {
                    () = parent.close_event() => break,
                    () = users.closed() => break,
                    _ = refresh.tick() => {
                        let previous = std::mem::replace(&mut options, parent.connect_options());
                        if !Arc::ptr_eq(&options, &previous) {
                            for pool in &pools {
                                pool.set_connect_options(customize(options.as_ref().clone()));
                            }
                        }
                    }
                }
            }
            let [usual, single] = &pools;
            tokio::join!(usual.close(), single.close());
            drop(registrations);
        });
        Some(Self { db, single: Some(single), in_use, closed: Some(closed) })
    }
}
