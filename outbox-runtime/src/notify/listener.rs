//! Receives commit and repair signals from other processes with `LISTEN` on a dedicated connection.

use std::{convert::Infallible, sync::Arc, time::Duration};

use sea_orm::{
    DatabaseConnection,
    sqlx::{self, Connection as _, Executor as _, PgExecutor, PgPool, Row as _, postgres::PgListener, raw_sql},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout, timeout_at},
};
use uuid::Uuid;

use super::{
    channel::{Channel, Notification, TIMEOUT, dedicated_pool},
    status::{ListenerState, Notifications},
};
use crate::{
    backoff::Backoff,
    db::{StoreError, failover::POSTGRES_READ_ONLY, with_timeout},
    telemetry::{chain, without_logging},
};

const APPLICATION_NAME: &str = "outbox listener";
const MAX_PING_INTERVAL: Duration = Duration::from_secs(15);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// Two rounds detect an otherwise idle pooler. The rest allow for traffic from other clients.
const POOLER_CHECK_ROUNDS: usize = 6;
/// Retry delay after errors that only a configuration change can fix.
const MISCONFIGURED_RETRY_DELAY: Duration = Duration::from_mins(5);

#[derive(Debug, thiserror::Error)]
enum ListenError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("LISTEN connection failed")]
    Connection(#[from] sqlx::Error),
    #[error("LISTEN connection was closed")]
    Closed,
    #[error("LISTEN connection timed out after {0:?}")]
    PingTimeout(Duration),
    #[error(
        "LISTEN does not work through a pooler in transaction mode, such as pgbouncer; pass a direct connection to \
         `listen_on`"
    )]
    BehindPooler,
    #[error(
        "probe notification was not received; check that `listen_on` connects to the same database without a pooler"
    )]
    ProbeTimeout,
    #[error("the server has become read-only")]
    ReadOnly,
}

/// Spawns a listener that runs until `state` has no receivers. Returns `None` if `direct` is not a PostgreSQL pool.
///
/// A dead connection is detected within four thirds of `lease` or 20 seconds, whichever is shorter.
pub(crate) fn spawn(
    db: DatabaseConnection,
    direct: DatabaseConnection,
    relay_id: String,
    lease: Duration,
    state: watch::Sender<ListenerState>,
) -> Option<()> {
    let pool = dedicated_pool(&direct, APPLICATION_NAME)?;
    state.send_modify(|state| state.status = Notifications::Starting);
    let ping_interval = lease.min(MAX_PING_INTERVAL);
    let listener = Listener { db, direct, pool, relay_id, ping_interval, state: state.clone() };
    crate::task::spawn(async move {
        tokio::select! {
            () = state.closed() => {}
            () = listener.run() => {}
        }
    });
    Some(())
}

struct Listener {
    /// The outbox's pool, used to resolve the channel and send the probe.
    db: DatabaseConnection,
    /// Supplies the connect options for `pool`.
    direct: DatabaseConnection,
    pool: PgPool,
    relay_id: String,
    ping_interval: Duration,
    state: watch::Sender<ListenerState>,
}

impl Listener {
    async fn run(mut self) {
        let mut backoff = reconnect_backoff();
        loop {
            let Err(error) = without_logging(self.listen()).await;
            let reason = chain(&error);
            let previous = self.state.borrow().status.clone();
            if previous == Notifications::Working {
                backoff = reconnect_backoff();
            }
            if !matches!(previous, Notifications::NotArriving(_)) {
                tracing::warn!(relay = %self.relay_id, %reason, "notifications unavailable; falling back to polling");
            }
            let status = Notifications::NotArriving(Arc::from(reason));
            if status != previous {
                self.state.send_modify(|state| state.status = status);
            }
            // Replace the pool, because a dead connection would keep occupying its only slot.
            if let Some(pool) = dedicated_pool(&self.direct, APPLICATION_NAME) {
                self.pool = pool;
            }
            let misconfigured = matches!(error, ListenError::ProbeTimeout | ListenError::BehindPooler);
            sleep(if misconfigured { MISCONFIGURED_RETRY_DELAY } else { backoff.next() }).await;
        }
    }

    /// Connects and forwards notifications until an error occurs.
    async fn listen(&self) -> Result<Infallible, ListenError> {
        let channel = with_timeout(TIMEOUT, Channel::resolve(&self.db)).await?;
        let mut listener =
            timeout(TIMEOUT, self.subscribe(&channel)).await.map_err(|_| StoreError::TimedOut(TIMEOUT))??;
        // Commits before the subscription were missed, so make the relay read once now that it is active.
        self.forward(Some(Notification::Committed));
        self.probe(&channel, &mut listener).await?;
        self.state.send_modify(|state| state.status = Notifications::Working);
        tracing::info!(relay = %self.relay_id, channel = channel.as_str(), "listening for notifications");
        let ping_timeout = self.ping_interval / 3;
        loop {
            if let Ok(received) = timeout(self.ping_interval, listener.try_recv()).await {
                self.forward(received?.ok_or(ListenError::Closed)?.payload().parse().ok());
            } else {
                // After a failover, the old primary still answers but receives no commits.
                let ping = timeout(ping_timeout, listener.fetch_all(POSTGRES_READ_ONLY)).await;
                if !ping.map_err(|_| ListenError::PingTimeout(ping_timeout))??.is_empty() {
                    return Err(ListenError::ReadOnly);
                }
                while let Some(buffered) = listener.next_buffered() {
                    self.forward(buffered.payload().parse().ok());
                }
            }
        }
    }

    async fn subscribe(&self, channel: &Channel) -> Result<PgListener, ListenError> {
        let mut listener = PgListener::connect_with(&self.pool).await?;
        // Notifications are lost with the connection, so reconnect only through `run`, which triggers a read.
        listener.eager_reconnect(false);
        self.ensure_no_pooler(&mut listener).await?;
        listener.listen(channel.as_str()).await?;
        Ok(listener)
    }

    /// Fails if the connection goes through a pooler in transaction mode.
    ///
    /// This must precede `LISTEN`. Such a pooler would subscribe an arbitrary backend, whose notifications would then
    /// reach unrelated clients and can break their drivers.
    async fn ensure_no_pooler(&self, listener: &mut PgListener) -> Result<(), ListenError> {
        let Some(pool) = dedicated_pool(&self.direct, APPLICATION_NAME) else { return Ok(()) };
        let Ok(other) = pool.acquire().await else {
            tracing::debug!(relay = %self.relay_id, "failed to open a second connection; skipping pooler detection");
            return Ok(());
        };
        let mut other = other.detach();
        // Without a pooler, the listener keeps its backend and never shares it. The number of queries varies between
        // rounds because a round-robin pooler could otherwise assign the same backends every time.
        let listener_pid = backend_pid(&mut *listener).await?;
        for round in 1..=POOLER_CHECK_ROUNDS {
            for _ in 0..round {
                if backend_pid(&mut other).await? == listener_pid {
                    return Err(ListenError::BehindPooler);
                }
            }
            if backend_pid(&mut *listener).await? != listener_pid {
                return Err(ListenError::BehindPooler);
            }
        }
        Ok(other.close().await?)
    }

    /// Sends a unique notification through the outbox's pool and waits for it to arrive.
    async fn probe(&self, channel: &Channel, listener: &mut PgListener) -> Result<(), ListenError> {
        let probe = Notification::Probe(Uuid::now_v7());
        with_timeout(TIMEOUT, channel.send(&self.db, probe)).await?;
        let deadline = Instant::now() + PROBE_TIMEOUT;
        loop {
            let received = timeout_at(deadline, listener.try_recv()).await.map_err(|_| ListenError::ProbeTimeout)?;
            let notification = received?.ok_or(ListenError::Closed)?.payload().parse::<Notification>().ok();
            if notification == Some(probe) {
                return Ok(());
            }
            self.forward(notification);
        }
    }

    fn forward(&self, notification: Option<Notification>) {
        let increment = |counter: &mut u64| *counter = counter.wrapping_add(1);
        match notification {
            Some(Notification::Committed) => self.state.send_modify(|state| increment(&mut state.signals.commits)),
            Some(Notification::Hinted) => self.state.send_modify(|state| increment(&mut state.signals.hints)),
            Some(Notification::Repaired) => self.state.send_modify(|state| increment(&mut state.signals.repairs)),
            // Includes other relays' probes, and payloads from newer versions.
            _ => {}
        }
    }
}

/// Returns the ID of the server process. The query is unprepared so that it also works behind a pooler.
async fn backend_pid(connection: impl PgExecutor<'_>) -> Result<i32, sqlx::Error> {
    raw_sql("SELECT pg_backend_pid()").fetch_one(connection).await?.try_get(0)
}

fn reconnect_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(30))
}
