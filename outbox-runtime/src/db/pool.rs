//! Inspects sqlx's pools, whichever database they belong to.
#![cfg_attr(not(any(feature = "postgres", feature = "mysql")), allow(dead_code, reason = "SQLite shares its pool"))]

use std::{
    any::Any,
    ptr,
    sync::{Arc, Weak},
    time::Duration,
};

use sea_orm::{
    DatabaseConnection, DatabaseConnectionType, DbBackend,
    sqlx::{Database, Pool, pool::CloseEvent},
};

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

/// Returns a handle that expires when the pool is dropped or gets other connect options.
#[allow(clippy::match_wildcard_for_single_variants, reason = "the variants depend on SeaORM's features")]
pub(super) fn connect_options(db: &DatabaseConnection) -> Weak<dyn Any + Send + Sync> {
    let options: Arc<dyn Any + Send + Sync> = match &db.inner {
        #[cfg(feature = "postgres")]
        DatabaseConnectionType::SqlxPostgresPoolConnection(_) => db.get_postgres_connection_pool().connect_options(),
        #[cfg(feature = "mysql")]
        DatabaseConnectionType::SqlxMySqlPoolConnection(_) => db.get_mysql_connection_pool().connect_options(),
        #[cfg(feature = "sqlite")]
        DatabaseConnectionType::SqlxSqlitePoolConnection(_) => db.get_sqlite_connection_pool().connect_options(),
        _ => Arc::new(()),
    };
    Arc::downgrade(&options)
}

/// Returns a future that completes when the pool is closed, or `None` for a mock.
#[allow(clippy::match_wildcard_for_single_variants, reason = "the variants depend on SeaORM's features")]
pub(crate) fn closed(db: &DatabaseConnection) -> Option<CloseEvent> {
    match &db.inner {
        #[cfg(feature = "postgres")]
        DatabaseConnectionType::SqlxPostgresPoolConnection(_) => Some(db.get_postgres_connection_pool().close_event()),
        #[cfg(feature = "mysql")]
        DatabaseConnectionType::SqlxMySqlPoolConnection(_) => Some(db.get_mysql_connection_pool().close_event()),
        #[cfg(feature = "sqlite")]
        DatabaseConnectionType::SqlxSqlitePoolConnection(_) => Some(db.get_sqlite_connection_pool().close_event()),
        _ => None,
    }
}

/// Returns whether `db` is a pool of connections to PostgreSQL or MySQL, which a mock is not.
pub(super) fn is_server_pool(db: &DatabaseConnection) -> bool {
    PoolInfo::of(db).address != 0 && db.get_database_backend() != DbBackend::Sqlite
}

/// Returns whether two handles are clones of one pool.
pub(crate) fn is_same_pool(left: &DatabaseConnection, right: &DatabaseConnection) -> bool {
    PoolInfo::of(left) == PoolInfo::of(right)
}

/// The identity and limits of a pool.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct PoolInfo {
    /// The address of the pool's options, which are part of the allocation that its clones share. Zero for a mock.
    pub(super) address: usize,
    pub(super) size: usize,
    pub(super) acquire_timeout: Duration,
}

impl PoolInfo {
    #[allow(clippy::match_wildcard_for_single_variants, reason = "the variants depend on SeaORM's features")]
    pub(crate) fn of(db: &DatabaseConnection) -> Self {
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
        let address = ptr::from_ref(pool.options()).addr();
        Self { address, size, acquire_timeout: pool.options().get_acquire_timeout() }
    }
}

/// The connections of a PostgreSQL or MySQL pool at one moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) max: usize,
    /// Includes the connections that are being opened.
    pub(crate) size: usize,
    pub(crate) idle: usize,
    pub(super) is_closed: bool,
}

impl Usage {
    #[allow(clippy::match_single_binding, reason = "the variants depend on SeaORM's features")]
    pub(crate) fn of(db: &DatabaseConnection) -> Self {
        match &db.inner {
            #[cfg(feature = "postgres")]
            DatabaseConnectionType::SqlxPostgresPoolConnection(_) => Self::new(db.get_postgres_connection_pool()),
            #[cfg(feature = "mysql")]
            DatabaseConnectionType::SqlxMySqlPoolConnection(_) => Self::new(db.get_mysql_connection_pool()),
            _ => Self::default(),
        }
    }

    fn new<DB: Database>(pool: &Pool<DB>) -> Self {
        let size = usize::try_from(pool.size()).unwrap_or(usize::MAX);
        Self { max: PoolInfo::new(pool).size, size, idle: pool.num_idle(), is_closed: pool.is_closed() }
    }

    /// Returns whether a connection is idle and no task is waiting for it.
    ///
    /// In an exhausted pool, a connection also counts as idle until the next waiting task has woken.
    pub(super) fn has_spare(self) -> bool {
        self.idle > 0 && self.size.saturating_sub(self.idle) + 1 < self.max
    }
}
