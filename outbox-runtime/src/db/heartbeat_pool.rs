//! The connection on which the consumers of one pool write their heartbeats.
//!
//! If heartbeats waited for a busy application pool, other instances would repeat the calls that are still running.
//! A heartbeat on its own connection does not prove that the instance can work, so a task also checks that the
//! application's pool still provides connections.

use std::{
    sync::{
        Arc, Mutex, PoisonError, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    deadline::{self, with_deadlines},
    dedicated::{RelayPool, open_early},
    pool::{PoolInfo, Usage},
};
use crate::telemetry::quiet;

const PING_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct HeartbeatPool {
    application: DatabaseConnection,
    dedicated: DatabaseConnection,
    /// Whether the connection of `dedicated` is still occupied by a write that took too long.
    is_stuck: AtomicBool,
    /// When the first ping of `application` after its last successful one began.
    waiting_since: watch::Receiver<Option<Instant>>,
    _monitor: AbortOnDropHandle<()>,
    _in_use: watch::Receiver<()>,
}

impl HeartbeatPool {
    /// Returns the pool that all clones of `db` share, or `None` if `db` cannot have a [dedicated one](RelayPool::new).
    pub(crate) fn of(db: &DatabaseConnection) -> Option<Arc<Self>> {
        static POOLS: Mutex<Vec<Weak<HeartbeatPool>>> = Mutex::new(Vec::new());

        let info = PoolInfo::of(db);
        let mut pools = POOLS.lock().unwrap_or_else(PoisonError::into_inner);
        pools.retain(|pool| pool.strong_count() > 0);
        if let Some(pool) = pools.iter().filter_map(Weak::upgrade).find(|pool| PoolInfo::of(&pool.application) == info)
        {
            return Some(pool);
        }
        let RelayPool { single, in_use, .. } = RelayPool::named(db, "outbox heartbeat");
        let dedicated = single?;
        open_early(&dedicated);
        let (sender, waiting_since) = watch::channel(None);
        let pool = Arc::new(Self {
            application: db.clone(),
            dedicated,
            is_stuck: AtomicBool::new(false),
            waiting_since,
            _monitor: AbortOnDropHandle::new(crate::task::spawn(with_deadlines(quiet(monitor(db.clone(), sender))))),
            _in_use: in_use,
        });
        pools.push(Arc::downgrade(&pool));
        Some(pool)
    }

    /// Returns the dedicated pool, unless its connection is stuck.
    pub(crate) fn usable(&self) -> Option<&DatabaseConnection> {
        let usage = Usage::of(&self.dedicated);
        if usage.idle == usage.size {
            self.is_stuck.store(false, Ordering::Release);
        }
        (!self.is_stuck.load(Ordering::Acquire)).then_some(&self.dedicated)
    }

    /// Returns the pool on which to repeat a write that is taking too long.
    ///
    /// If the dedicated connection is occupied, it is not used again until it has been released or closed. Otherwise
    /// the write is in the queue of the application's pool, and this waits until a dedicated connection has opened.
    pub(crate) async fn alternative(&self) -> &DatabaseConnection {
        let usage = Usage::of(&self.dedicated);
        if usage.size > usage.idle {
            self.is_stuck.store(true, Ordering::Release);
            return &self.application;
        }
        while Usage::of(&self.dedicated).idle == 0 {
            open_early(&self.dedicated);
            sleep(PING_INTERVAL / 4).await;
        }
        &self.dedicated
    }

    /// Returns for how long the application's pool has failed to provide a working connection.
    pub(crate) fn application_wait(&self) -> Duration {
        let since = *self.waiting_since.borrow();
        since.as_ref().map_or(Duration::ZERO, Instant::elapsed)
    }
}

async fn monitor(db: DatabaseConnection, waiting_since: watch::Sender<Option<Instant>>) {
    loop {
        sleep(PING_INTERVAL).await;
        waiting_since.send_replace(Some(Instant::now()));
        ping_until_answered(&db).await;
        waiting_since.send_replace(None);
    }
}

async fn ping_until_answered(db: &DatabaseConnection) {
    loop {
        let pool = db.clone();
        if deadline::run(db, Box::pin(async move { pool.ping().await })).await.is_ok() {
            return;
        }
        sleep(PING_INTERVAL).await;
    }
}
