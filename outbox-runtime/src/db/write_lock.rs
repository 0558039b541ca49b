//! Limits the connections that wait for SQLite's write lock.
//!
//! A writer holds a connection while it waits for the lock. If waiting writers held them all, the holder of the lock
//! could not read from the pool. A writer therefore first needs a [`WaiterPermit`].

use std::sync::Arc;

use futures_util::future::BoxFuture;
use sea_orm::{ConnAcquireErr, ConnectionTrait as _, DatabaseConnection, DbErr};
use tokio::{sync::Semaphore, time::timeout};

use super::{context::PoolRef, pool::PoolInfo};

/// The connections that waiting writers leave alone: one for the holder of the write lock, and one for reads.
const RESERVED_CONNECTIONS: usize = 2;

/// The part of a pool's context that exists while a writer has a permit or waits for one.
struct WriteLockQueue {
    permits: Semaphore,
    _pool: DatabaseConnection,
}

/// Permission to hold a connection while waiting for the write lock, which is returned on drop.
#[must_use]
pub(super) struct WaiterPermit(Arc<WriteLockQueue>);

impl WaiterPermit {
    /// Waits for a permit in order of arrival. Returns `None` if the pool is too small to reserve a connection.
    ///
    /// Fails after the pool's `acquire_timeout`, with the same error as an exhausted pool.
    pub(super) fn acquire(pool: PoolRef<'_>) -> BoxFuture<'_, Result<Option<Self>, DbErr>> {
        Box::pin(async move {
            let PoolInfo { size, acquire_timeout, .. } = PoolInfo::of(pool.db);
            if size <= RESERVED_CONNECTIONS || pool.db.is_mock_connection() {
                return Ok(None);
            }
            let queue = pool.context.get_or_create(|| WriteLockQueue {
                permits: Semaphore::new((size - RESERVED_CONNECTIONS).min(Semaphore::MAX_PERMITS)),
                _pool: pool.db.clone(),
            });
            // The semaphore is never closed.
            let Ok(Ok(permit)) = timeout(acquire_timeout, queue.permits.acquire()).await else {
                return Err(DbErr::ConnectionAcquire(ConnAcquireErr::Timeout));
            };
            permit.forget();
            Ok(Some(Self(queue)))
        })
    }
}

impl Drop for WaiterPermit {
    fn drop(&mut self) {
        self.0.permits.add_permits(1);
    }
}
