//! The dedicated connections that the consumers, transports and timers of one pool share.
//!
//! sqlx hands out idle connections in turn, so even one statement per second keeps a whole pool open. Periodic work
//! therefore runs on a single connection. If it used the application's pool, a busy pool would also delay the
//! heartbeats, and other instances would repeat the calls that are still running.
//!
//! A heartbeat on its own connection does not prove that the instance can work. While an instance has work, a task
//! therefore checks that the application's pool still provides connections. If it does not, the instance withdraws from
//! its lease, and later ends its heartbeats. By default, these steps follow after 8 and 30 seconds.

use std::{
    convert::identity,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use sea_orm::DatabaseConnection;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep},
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    context::PoolContext,
    deadline::{self, with_deadlines},
    dedicated::{Dedicated, RelayPool},
    pool::Usage,
};
use crate::telemetry::without_logging;

const PING_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct ServicePool {
    application: DatabaseConnection,
    busy: DatabaseConnection,
    /// `None` if the application's pool cannot have a [dedicated one](RelayPool::new).
    single: Option<DatabaseConnection>,
    /// Whether the connection of `single` is still occupied by a heartbeat that took too long.
    is_stuck: AtomicBool,
    ping_wanted: Arc<Notify>,
    /// When the first ping of `application` after its last successful one began.
    waiting_since: watch::Receiver<Option<Instant>>,
    _monitor: Option<AbortOnDropHandle<()>>,
    _in_use: watch::Receiver<()>,
}

impl ServicePool {
    /// Returns the pool that all clones of `db` share.
    pub(crate) fn of(db: &DatabaseConnection) -> Arc<Self> {
        let context = PoolContext::of(db);
        if let Some(pool) = context.get::<Self>() {
            return pool;
        }
        // Only the pool that is kept may open a connection.
        context.try_insert(Self::new(db)).inspect(|pool| pool.open_single()).unwrap_or_else(identity)
    }

    fn new(db: &DatabaseConnection) -> Self {
        let RelayPool { db: busy, single, in_use, .. } = RelayPool::named(db, "outbox service");
        let ping_wanted = Arc::new(Notify::new());
        let (sender, waiting_since) = watch::channel(None);
        let monitor = single.is_some().then(|| {
            let pings = monitor(db.clone(), Arc::clone(&ping_wanted), sender);
            AbortOnDropHandle::new(crate::task::spawn(with_deadlines(without_logging(pings))))
        });
        Self {
            application: db.clone(),
            busy,
            single,
            is_stuck: AtomicBool::new(false),
            ping_wanted,
            waiting_since,
            _monitor: monitor,
            _in_use: in_use,
        }
    }

    fn open_single(&self) {
        if let Some(single) = self.single.as_ref().and_then(Dedicated::of) {
            single.open_early();
        }
    }

    /// Returns the pool for short periodic statements. It has one connection, and overflows into [`busy`](Self::busy).
    pub(crate) fn idle(&self) -> &DatabaseConnection {
        self.single.as_ref().unwrap_or(&self.application)
    }

    /// Returns the pool for a steady flow of statements. Its connections close when the flow ends.
    ///
    /// The first events of a burst must not wait for a new connection, so this returns [`idle`](Self::idle) meanwhile.
    pub(crate) fn busy(&self) -> &DatabaseConnection {
        let Some(busy) = Dedicated::of(&self.busy) else { return self.idle() };
        if busy.has_connection() {
            return &self.busy;
        }
        busy.open_early();
        self.idle()
    }

    /// Returns the dedicated pool for a heartbeat, unless there is none or its connection is stuck.
    pub(crate) fn usable(&self) -> Option<&DatabaseConnection> {
        let single = self.single.as_ref()?;
        let usage = Usage::of(single);
        if usage.idle == usage.size {
            self.is_stuck.store(false, Ordering::Release);
        }
        (!self.is_stuck.load(Ordering::Acquire)).then_some(single)
    }

    /// Returns the pool on which to repeat a write that is taking too long.
    ///
    /// If the dedicated connection is occupied, it is not used again until it has been released or closed. Otherwise
    /// the write is in the queue of the application's pool, and this waits until a dedicated connection has opened.
    pub(crate) async fn alternative(&self) -> &DatabaseConnection {
        let usage = Usage::of(self.idle());
        if usage.size > usage.idle {
            self.is_stuck.store(true, Ordering::Release);
            return &self.application;
        }
        while Usage::of(self.idle()).idle == 0 {
            self.open_single();
            sleep(PING_INTERVAL / 4).await;
        }
        self.idle()
    }

    /// Starts a ping of the application's pool, unless one is running or has just ended.
    pub(crate) fn check_application(&self) {
        self.ping_wanted.notify_waiters();
    }

    /// Returns for how long the application's pool has failed to provide a working connection.
    pub(crate) fn application_wait(&self) -> Duration {
        let since = *self.waiting_since.borrow();
        since.as_ref().map_or(Duration::ZERO, Instant::elapsed)
    }
}

async fn monitor(db: DatabaseConnection, wanted: Arc<Notify>, waiting_since: watch::Sender<Option<Instant>>) {
    loop {
        wanted.notified().await;
        waiting_since.send_replace(Some(Instant::now()));
        ping_until_answered(&db).await;
        waiting_since.send_replace(None);
        sleep(PING_INTERVAL / 2).await;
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

#[cfg(test)]
#[cfg(feature = "postgres")]
mod tests {
    use sea_orm::{
        SqlxPostgresConnector,
        sqlx::postgres::{PgConnectOptions, PgPool},
    };
    use tokio::runtime::Builder;

    use super::*;

    /// Statements on another runtime would otherwise wait for connections that no task opens.
    #[test]
    fn pools_are_no_longer_dedicated_after_their_runtime_stops() -> std::io::Result<()> {
        // The runtime never runs its tasks, so nothing connects.
        let runtime = Builder::new_current_thread().build()?;
        let entered = runtime.enter();
        let application = PgPool::connect_lazy_with(PgConnectOptions::new_without_pgpass());
        let pool = ServicePool::of(&SqlxPostgresConnector::from_sqlx_postgres_pool(application));
        let are_dedicated = || [pool.idle(), &pool.busy].map(|db| Dedicated::of(db).is_some());
        assert_eq!(are_dedicated(), [true, true]);
        drop(entered);
        drop(runtime);
        assert_eq!(are_dedicated(), [false, false]);
        Ok(())
    }
}
