//! The connection on which the consumers of one pool write their heartbeats.
//!
//! If heartbeats waited for a busy application pool, other instances would repeat the calls that are still running.
//! A heartbeat on its own connection does not prove that the instance can work, so a task also checks that the
//! application's pool still provides connections.

use std::{
    sync::{Arc, Mutex, PoisonError, Weak},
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
    pool::{PoolInfo, RelayPool},
};
use crate::telemetry::quiet;

const PING_INTERVAL: Duration = Duration::from_secs(1);
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

pub(crate) struct HeartbeatPool {
    application: DatabaseConnection,
    dedicated: DatabaseConnection,
    /// Finishes once `dedicated` has connected.
    connecting: Mutex<AbortOnDropHandle<()>>,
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
        let (sender, waiting_since) = watch::channel(None);
        let pool = Arc::new(Self {
            application: db.clone(),
            connecting: Mutex::new(spawn(connect(dedicated.clone()))),
            dedicated,
            waiting_since,
            _monitor: spawn(monitor(db.clone(), sender)),
            _in_use: in_use,
        });
        pools.push(Arc::downgrade(&pool));
        Some(pool)
    }

    /// Returns `None` until the dedicated pool has connected, because the server may be at its limit.
    pub(crate) fn connected(&self) -> Option<&DatabaseConnection> {
        let is_connected = self.connecting.lock().unwrap_or_else(PoisonError::into_inner).is_finished();
        is_connected.then_some(&self.dedicated)
    }

    /// Stops using the dedicated pool until it has answered a ping.
    pub(crate) fn record_failure(&self) {
        let mut connecting = self.connecting.lock().unwrap_or_else(PoisonError::into_inner);
        if connecting.is_finished() {
            *connecting = spawn(connect(self.dedicated.clone()));
        }
    }

    /// Returns for how long the application's pool has failed to provide a working connection.
    pub(crate) fn application_wait(&self) -> Duration {
        let since = *self.waiting_since.borrow();
        since.as_ref().map_or(Duration::ZERO, Instant::elapsed)
    }
}

fn spawn(task: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(with_deadlines(quiet(task))))
}

async fn connect(db: DatabaseConnection) {
    ping_until_answered(&db, RECONNECT_DELAY).await;
}

async fn monitor(db: DatabaseConnection, waiting_since: watch::Sender<Option<Instant>>) {
    loop {
        sleep(PING_INTERVAL).await;
        waiting_since.send_replace(Some(Instant::now()));
        ping_until_answered(&db, PING_INTERVAL).await;
        waiting_since.send_replace(None);
    }
}

async fn ping_until_answered(db: &DatabaseConnection, delay: Duration) {
    loop {
        let pool = db.clone();
        if deadline::run(db, Box::pin(async move { pool.ping().await })).await.is_ok() {
            return;
        }
        sleep(delay).await;
    }
}
