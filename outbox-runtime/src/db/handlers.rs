//! Tracks the handlers that hold connections of a pool.
//!
//! A query that times out because handlers hold every connection looks like an outage. Background tasks use this state
//! to tell the two apart.

use std::sync::{Arc, Mutex, PoisonError};

use sea_orm::DatabaseConnection;
use tokio::time::Instant;

use super::{
    context::PoolContext,
    counter::{CountGuard, Counter},
    pool::PoolInfo,
};

/// The handlers of all consumers of one pool that are running in a transaction. The consumers own this part of the
/// pool's context.
#[derive(Debug)]
pub(crate) struct RunningHandlers {
    db: DatabaseConnection,
    count: Counter,
    blocked_until: Mutex<Option<Instant>>,
}

impl RunningHandlers {
    pub(super) fn of(db: &DatabaseConnection) -> Arc<Self> {
        let create = || Self { db: db.clone(), count: Counter::default(), blocked_until: Mutex::default() };
        PoolContext::of(db).get_or_create(create)
    }

    /// Counts a connection as held by a handler until the guard is dropped.
    pub(crate) fn enter(&self) -> CountGuard {
        self.count.enter()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count.get() == 0
    }

    /// Returns whether handlers hold every connection, so that no other query can reach the database.
    pub(crate) fn is_pool_exhausted(&self) -> bool {
        self.count.get() >= PoolInfo::of(&self.db).size
    }

    /// Makes [`is_blocked_by_handler`] true until `deadline`.
    pub(crate) fn set_blocked_until(&self, deadline: Instant) {
        *self.blocked_until.lock().unwrap_or_else(PoisonError::into_inner) = Some(deadline);
    }
}

/// Returns whether a handler has been reported for holding the only connection of `db`. Other tasks then do not log
/// their timeouts, which would suggest an outage.
pub(crate) fn is_blocked_by_handler(db: &DatabaseConnection) -> bool {
    let Some(handlers) = PoolContext::of(db).get::<RunningHandlers>() else { return false };
    let until = *handlers.blocked_until.lock().unwrap_or_else(PoisonError::into_inner);
    until.is_some_and(|until| Instant::now() < until)
}
