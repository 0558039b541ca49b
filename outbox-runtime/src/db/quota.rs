//! Keeps the consumers that share a pool from using all of its connections.
//!
//! A handler that queries the pool waits for a second connection while its transaction holds the first. If handlers
//! held every connection, none of them could proceed, and neither could the rest of the application.

use std::sync::{Arc, Mutex, PoisonError, Weak};

use sea_orm::{
    DatabaseConnection, DatabaseConnectionType,
    sqlx::{Database, Pool},
};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::pool::address;

/// Permits for all but one of a pool's connections, or for its only connection.
#[derive(Debug)]
pub(crate) struct PoolQuota {
    /// Keeps the pool allocated, so that no other pool can have its address.
    db: DatabaseConnection,
    permits: Semaphore,
}

impl PoolQuota {
    /// Returns the quota that is shared by all clones of `db`.
    pub(crate) fn of(db: &DatabaseConnection) -> Arc<Self> {
        static QUOTAS: Mutex<Vec<Weak<PoolQuota>>> = Mutex::new(Vec::new());

        let pool = PoolInfo::of(db);
        let mut quotas = QUOTAS.lock().unwrap_or_else(PoisonError::into_inner);
        quotas.retain(|quota| quota.strong_count() > 0);
        if let Some(quota) = quotas.iter().filter_map(Weak::upgrade).find(|quota| PoolInfo::of(&quota.db) == pool) {
            return quota;
        }
        let permits = Semaphore::new(pool.size.saturating_sub(1).clamp(1, Semaphore::MAX_PERMITS));
        let quota = Arc::new(Self { db: db.clone(), permits });
        quotas.push(Arc::downgrade(&quota));
        quota
    }

    /// Returns the pool's `max_connections`.
    pub(crate) fn pool_size(&self) -> usize {
        PoolInfo::of(&self.db).size
    }

    /// Waits for permission to use one connection. Callers are served in order, and must not hold another permit.
    pub(crate) async fn acquire(&self) -> ConnectionPermit<'_> {
        // The semaphore is never closed.
        ConnectionPermit { _permit: self.permits.acquire().await.ok() }
    }
}

/// Permission to use one connection, which is returned on drop.
#[must_use]
pub(crate) struct ConnectionPermit<'a> {
    _permit: Option<SemaphorePermit<'a>>,
}

#[derive(PartialEq, Eq)]
struct PoolInfo {
    address: usize,
    size: usize,
}

impl PoolInfo {
    #[allow(clippy::match_wildcard_for_single_variants, reason = "the variants depend on SeaORM's features")]
    fn of(db: &DatabaseConnection) -> Self {
        match &db.inner {
            #[cfg(feature = "postgres")]
            DatabaseConnectionType::SqlxPostgresPoolConnection(_) => Self::new(db.get_postgres_connection_pool()),
            #[cfg(feature = "mysql")]
            DatabaseConnectionType::SqlxMySqlPoolConnection(_) => Self::new(db.get_mysql_connection_pool()),
            #[cfg(feature = "sqlite")]
            DatabaseConnectionType::SqlxSqlitePoolConnection(_) => Self::new(db.get_sqlite_connection_pool()),
            _ => Self { address: 0, size: usize::MAX },
        }
    }

    fn new<DB: Database>(pool: &Pool<DB>) -> Self {
        let options = pool.options();
        let size = usize::try_from(options.get_max_connections()).unwrap_or(usize::MAX);
        Self { address: address(pool), size }
    }
}
