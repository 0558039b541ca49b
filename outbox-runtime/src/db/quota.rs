//! Keeps the consumers that share a pool from using all of its connections.
//!
//! A handler that queries the pool waits for a second connection while its transaction holds the first. If handlers
//! held every connection, none of them could proceed, and neither could the rest of the application.
//!
//! Each consumer owns one permit, so that the handlers of others cannot starve it. The remaining permits are shared.
//!
//! A permit covers one transaction, not an external call or a backoff. A running handler cannot give one back, so a few
//! are kept for consumers that start later, and an idle consumer does not lend its own.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbBackend};
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::Instant,
};

use super::{
    context::PoolContext,
    counter::{CountGuard, Counter},
    handlers::RunningHandlers,
    pool::PoolInfo,
};

/// A permit cannot be taken from a running handler, so a quarter of them, up to this number, are kept for consumers
/// that have not started yet.
const MAX_LATE_CONSUMERS: usize = 3;

/// Permits for all but one of a pool's connections, or for its only connection. On SQLite, there is one permit.
#[derive(Debug)]
pub(crate) struct PoolQuota {
    db: DatabaseConnection,
    permits: Semaphore,
    /// Limits the permits that consumers hold in addition to their own.
    shared: Semaphore,
    division: Mutex<Division>,
    /// See [`PoolShare::pause_batches`].
    batches_paused_until: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct Division {
    permits: usize,
    consumers: usize,
    /// The number of shared permits, including those in use. Exceeds the target until enough of them are returned.
    shared: usize,
}

impl Division {
    fn shared_target(&self) -> usize {
        let expected = 1 + (self.permits / 4).min(MAX_LATE_CONSUMERS);
        self.permits.saturating_sub(self.consumers.max(expected))
    }
}

impl PoolQuota {
    /// Returns the quota that is shared by all clones of `db`.
    pub(crate) fn of(db: &DatabaseConnection) -> Arc<Self> {
        PoolContext::of(db).get_or_create(|| Self::new(db))
    }

    fn new(db: &DatabaseConnection) -> Self {
        let pool = PoolInfo::of(db);
        let permits = pool.size.saturating_sub(1).clamp(1, Semaphore::MAX_PERMITS);
        // SQLite has one writer. Further transactions would only hold connections while they wait for it.
        let available = if db.get_database_backend() == DbBackend::Sqlite { 1 } else { permits };
        Self {
            db: db.clone(),
            permits: Semaphore::new(available),
            shared: Semaphore::new(0),
            division: Mutex::new(Division { permits, consumers: 0, shared: 0 }),
            batches_paused_until: Mutex::default(),
        }
    }

    /// Waits for permission to use one connection. Callers are served in order, and must not hold another permit.
    pub(crate) async fn acquire(&self) -> ConnectionPermit<'_> {
        // The semaphore is never closed.
        ConnectionPermit { _permit: self.permits.acquire().await.ok(), _own: None, _shared: None, _held: None }
    }

    /// Changes the number of consumers and adjusts the shared permits.
    fn divide(&self, change: isize) {
        let mut division = self.division();
        division.consumers = division.consumers.saturating_add_signed(change);
        let target = division.shared_target();
        self.shared.add_permits(target.saturating_sub(division.shared));
        let forgotten = self.shared.forget_permits(division.shared.saturating_sub(target));
        division.shared = division.shared.max(target) - forgotten;
    }

    fn division(&self) -> MutexGuard<'_, Division> {
        self.division.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// One consumer's access to a [`PoolQuota`].
#[derive(Debug)]
pub(crate) struct PoolShare {
    quota: Arc<PoolQuota>,
    own: Semaphore,
    /// The number of [`ConnectionPermit`]s that this consumer holds.
    held: Counter,
    pub(crate) handlers: Arc<RunningHandlers>,
}

impl PoolShare {
    pub(crate) fn new(db: &DatabaseConnection) -> Self {
        let quota = PoolQuota::of(db);
        quota.divide(1);
        Self { quota, own: Semaphore::new(1), held: Counter::default(), handlers: RunningHandlers::of(db) }
    }

    /// Returns the pool's `max_connections`.
    pub(crate) fn pool_size(&self) -> usize {
        PoolInfo::of(&self.quota.db).size
    }

    /// Like [`PoolQuota::acquire`], but within this consumer's share.
    pub(crate) fn acquire(&self) -> BoxFuture<'_, ConnectionPermit<'_>> {
        Box::pin(async move {
            let (own, shared) = tokio::select! {
                biased;
                permit = self.own.acquire() => (permit.ok(), None),
                permit = self.quota.shared.acquire() => {
                    (None, Some(SharedPermit { quota: &self.quota, permit: permit.ok() }))
                }
            };
            let permit = self.quota.permits.acquire().await.ok();
            ConnectionPermit { _permit: permit, _own: own, _shared: shared, _held: Some(self.held.enter()) }
        })
    }

    /// Returns the number of permits that this consumer can hold while the others are idle.
    pub(crate) fn limit(&self) -> usize {
        1 + self.quota.division().shared_target()
    }

    /// Returns the number of consumers that share the pool.
    pub(crate) fn consumers(&self) -> usize {
        self.quota.division().consumers
    }

    /// Returns the smallest `max_connections` with which [`limit`](Self::limit) reaches `concurrency`.
    pub(crate) fn pool_size_for(&self, concurrency: usize) -> usize {
        let mut division = Division { permits: concurrency, consumers: self.consumers(), shared: 0 };
        while 1 + division.shared_target() < concurrency {
            division.permits += 1;
        }
        division.permits + 1
    }

    /// Returns whether this consumer holds a permit.
    pub(crate) fn is_in_use(&self) -> bool {
        self.held.get() > 0
    }

    /// Returns whether other consumers leave this one at most its own permit.
    pub(crate) fn is_crowded_out(&self) -> bool {
        self.held.get() <= 1 && self.quota.division().consumers > 1
    }

    /// Delays the next batch of every consumer of the pool. With separate pauses, two projections would take turns
    /// holding SQLite's write lock, and other writers would time out.
    pub(crate) fn pause_batches(&self, until: Instant) {
        *self.quota.batches_paused_until.lock().unwrap_or_else(PoisonError::into_inner) = Some(until);
    }

    /// Returns the end of the current [pause](Self::pause_batches), if there is one.
    pub(crate) fn batches_paused_until(&self) -> Option<Instant> {
        let until = *self.quota.batches_paused_until.lock().unwrap_or_else(PoisonError::into_inner);
        until.filter(|until| Instant::now() < *until)
    }
}

impl Drop for PoolShare {
    fn drop(&mut self) {
        self.quota.divide(-1);
    }
}

struct SharedPermit<'a> {
    quota: &'a PoolQuota,
    permit: Option<SemaphorePermit<'a>>,
}

impl Drop for SharedPermit<'_> {
    fn drop(&mut self) {
        let mut division = self.quota.division();
        if let Some(permit) = self.permit.take()
            && division.shared > division.shared_target()
        {
            division.shared -= 1;
            permit.forget();
        }
    }
}

/// Permission to use one connection, which is returned on drop.
#[must_use]
pub(crate) struct ConnectionPermit<'a> {
    _permit: Option<SemaphorePermit<'a>>,
    _own: Option<SemaphorePermit<'a>>,
    _shared: Option<SharedPermit<'a>>,
    _held: Option<CountGuard>,
}

#[cfg(test)]
#[cfg(feature = "sqlite")]
mod tests {
    use futures_util::FutureExt as _;
    use sea_orm::{ConnectOptions, Database};

    use super::*;

    fn take_all(share: &PoolShare) -> Vec<ConnectionPermit<'_>> {
        std::iter::from_fn(|| tokio::task::coop::unconstrained(share.acquire()).now_or_never()).collect()
    }

    #[tokio::test]
    async fn shared_permits_shrink_and_grow_with_the_number_of_consumers() -> Result<(), sea_orm::DbErr> {
        let mut options = ConnectOptions::new("sqlite::memory:");
        let db = Database::connect(options.max_connections(10).connect_lazy(true).clone()).await?;
        let first = PoolShare::new(&db);
        assert_eq!(take_all(&first).len(), 1);
        // Continue with the permits of a database that has several writers.
        first.quota.permits.add_permits(8);
        let held = take_all(&first);
        assert_eq!(held.len(), 7);
        let others: Vec<_> = (0..5).map(|_| PoolShare::new(&db)).collect();
        drop(held);
        let held = take_all(&first);
        let held_by_others: Vec<_> = others.iter().map(take_all).collect();
        assert_eq!((held.len(), held_by_others.iter().map(Vec::len).collect()), (4, vec![1; 5]));
        drop((held, held_by_others));
        drop(others);
        assert_eq!(take_all(&first).len(), 7);
        Ok(())
    }
}
