//! Keeps the consumers that share a pool from using all of its connections.
//!
//! A handler that queries the pool waits for a second connection while its transaction holds the first. If handlers
//! held every connection, none of them could proceed, and neither could the rest of the application.

use std::{
    future::pending,
    sync::{Arc, Mutex, PoisonError, Weak},
};

use futures_util::future::BoxFuture;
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
    /// The number of [`PoolShare`]s.
    consumers: Counter,
    /// The number of handlers that are running in a transaction.
    handlers: Counter,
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
        let permits = Semaphore::new(pool.permits());
        let quota =
            Arc::new(Self { db: db.clone(), permits, consumers: Counter::default(), handlers: Counter::default() });
        quotas.push(Arc::downgrade(&quota));
        quota
    }

    /// Waits for permission to use one connection. Callers are served in order, and must not hold another permit.
    pub(crate) async fn acquire(&self) -> ConnectionPermit<'_> {
        // The semaphore is never closed.
        ConnectionPermit { _permit: self.permits.acquire().await.ok(), _share: None }
    }
}

/// One consumer's access to a [`PoolQuota`]. Leaves a quarter of the permits to the other consumers, if there are any.
#[derive(Debug)]
pub(crate) struct PoolShare {
    quota: Arc<PoolQuota>,
    base: Semaphore,
    /// The rest of the quota, which is used only while the pool has no other consumer.
    surplus: Semaphore,
    _consumer: CountGuard,
}

impl PoolShare {
    pub(crate) fn new(db: &DatabaseConnection) -> Self {
        let (quota, permits) = (PoolQuota::of(db), PoolInfo::of(db).permits());
        let surplus = (permits / 4).max(1).min(permits - 1);
        let consumer = quota.consumers.enter();
        Self { quota, base: Semaphore::new(permits - surplus), surplus: Semaphore::new(surplus), _consumer: consumer }
    }

    /// Returns the pool's `max_connections`.
    pub(crate) fn pool_size(&self) -> usize {
        PoolInfo::of(&self.quota.db).size
    }

    /// Like [`PoolQuota::acquire`], but within this consumer's share.
    pub(crate) fn acquire(&self) -> BoxFuture<'_, ConnectionPermit<'_>> {
        Box::pin(async move {
            let share = tokio::select! {
                biased;
                permit = self.base.acquire() => permit.ok(),
                permit = self.acquire_surplus() => permit,
            };
            ConnectionPermit { _permit: self.quota.permits.acquire().await.ok(), _share: share }
        })
    }

    async fn acquire_surplus(&self) -> Option<SemaphorePermit<'_>> {
        let permit = self.surplus.acquire().await.ok();
        // Check after waiting, because another consumer may have started meanwhile.
        if self.quota.consumers.get() == 1 {
            return permit;
        }
        drop(permit);
        pending().await
    }

    /// Counts a connection as held by a handler until the guard is dropped.
    pub(crate) fn handler_guard(&self) -> CountGuard {
        self.quota.handlers.enter()
    }

    /// Returns whether handlers hold every connection, so that no other query can reach the database.
    pub(crate) fn is_exhausted_by_handlers(&self) -> bool {
        self.quota.handlers.get() >= self.pool_size()
    }
}

/// Counts its live guards.
#[derive(Debug, Default)]
struct Counter(Arc<()>);

impl Counter {
    fn enter(&self) -> CountGuard {
        CountGuard { _token: Arc::clone(&self.0) }
    }

    fn get(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

#[derive(Debug)]
#[must_use]
pub(crate) struct CountGuard {
    _token: Arc<()>,
}

/// Permission to use one connection, which is returned on drop.
#[must_use]
pub(crate) struct ConnectionPermit<'a> {
    _permit: Option<SemaphorePermit<'a>>,
    _share: Option<SemaphorePermit<'a>>,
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

    fn permits(&self) -> usize {
        self.size.saturating_sub(1).clamp(1, Semaphore::MAX_PERMITS)
    }

    fn new<DB: Database>(pool: &Pool<DB>) -> Self {
        let options = pool.options();
        let size = usize::try_from(options.get_max_connections()).unwrap_or(usize::MAX);
        Self { address: address(pool), size }
    }
}
