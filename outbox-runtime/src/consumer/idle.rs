//! Lets the idle consumers of a connection pool share one poll.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::time::{Instant, timeout};

use crate::{
    db::{PoolQuota, StoreError},
    store::inbox::idle_consumers,
};

struct Snapshot {
    idle: Vec<String>,
    expires_at: Instant,
}

pub(super) struct SharedPoll {
    /// Identifies the pool.
    quota: Arc<PoolQuota>,
    /// Locked during the query, so that other consumers wait for its result.
    latest: tokio::sync::Mutex<Snapshot>,
}

impl SharedPoll {
    /// Returns the poll that is shared by all clones of `db`.
    pub(super) fn of(db: &DatabaseConnection) -> Arc<Self> {
        static POLLS: Mutex<Vec<Weak<SharedPoll>>> = Mutex::new(Vec::new());

        let quota = PoolQuota::of(db);
        let mut polls = POLLS.lock().unwrap_or_else(PoisonError::into_inner);
        polls.retain(|poll| poll.strong_count() > 0);
        if let Some(poll) = polls.iter().filter_map(Weak::upgrade).find(|poll| Arc::ptr_eq(&poll.quota, &quota)) {
            return poll;
        }
        let latest = tokio::sync::Mutex::new(Snapshot { idle: Vec::new(), expires_at: Instant::now() });
        let poll = Arc::new(Self { quota, latest });
        polls.push(Arc::downgrade(&poll));
        poll
    }

    /// Returns the time until the next shared poll if `consumer` is idle, or `None` if it must run its own queries.
    ///
    /// Consumers that wait for this time wake up together, so none acts on a result later than if it had polled itself.
    pub(super) async fn idle_for(
        self: &Arc<Self>,
        db: &DatabaseConnection,
        consumer: &str,
        interval: Duration,
    ) -> Result<Option<Duration>, StoreError> {
        if Arc::strong_count(self) == 1 {
            return Ok(None);
        }
        // An unresponsive connection must not stop the other consumers.
        let Ok(mut latest) = timeout(interval, self.latest.lock()).await else { return Ok(None) };
        if latest.expires_at <= Instant::now() {
            let idle = idle_consumers(db).await?;
            *latest = Snapshot { idle, expires_at: Instant::now() + interval };
        }
        let is_idle = latest.idle.iter().any(|name| name == consumer);
        Ok(is_idle.then(|| latest.expires_at.saturating_duration_since(Instant::now())))
    }
}
