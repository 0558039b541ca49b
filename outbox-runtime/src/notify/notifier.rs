//! Forwards this process's commit and repair signals to other processes with `NOTIFY`.
//!
//! Inside a transaction, `NOTIFY` takes a lock that covers the whole server. That lock reduced the throughput of saves
//! to 53% with 8 writers, and to 33% with 32. The notification is therefore sent after the commit, on a separate
//! connection. A crash in between loses it, which is harmless because its receivers also poll.

use std::time::Duration;

use futures_util::FutureExt as _;
use sea_orm::{DatabaseConnection, DatabaseConnectionType};
use tokio::{runtime::Handle, sync::watch, time::timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    channel::{Channel, Notification, TIMEOUT},
    signal::{self, SignalCounters},
};
use crate::{
    backoff::Backoff,
    db::{RelayPool, StoreError, with_timeout},
    telemetry::{chain, without_logging},
};

const APPLICATION_NAME: &str = "outbox notifier";
/// Minimum time between sends. Commits within this time share one notification.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// Wakes other processes when this process commits events to PostgreSQL.
///
/// A notifier only reduces latency: without one, they find new events at their next poll. They opt in with
/// `RelayBuilder::listen` or
/// [`DatabaseTransport::listen`](crate::transport::DatabaseTransport::listen). One notifier covers all saves in the
/// process.
///
/// - It sends `NOTIFY` on one additional connection, opened at the first commit. Until that is open, it uses `db`.
///   Sending inside the application's transactions would serialize their commits, which reduced throughput to 53% with
///   8 writers and 33% with 32.
/// - The first commit is notified immediately. Commits in the following 10 ms share one notification.
/// - The library cannot observe the commit of a transaction that it did not begin. After a save in such a
///   transaction, listeners poll several times in quick succession.
/// - It never delays or fails a save. A failed notification is logged, and retried with a backoff of 100 ms to 10
///   seconds.
///
/// Dropping the notifier aborts its task. Call [`stop`](Self::stop) to send outstanding notifications first.
///
/// ```
/// use outbox_runtime::notify::Notifier;
///
/// # async fn run(db: sea_orm::DatabaseConnection) {
/// let notifier = Notifier::start(&db);
/// // Save aggregates.
/// notifier.stop().await;
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping a notifier stops it; keep the handle and call `stop().await`"]
pub struct Notifier {
    shutdown: CancellationToken,
    task: Option<AbortOnDropHandle<()>>,
}

impl Notifier {
    /// Starts a notifier for the outbox in `db`, which may be behind a pooler in any pooling mode. Does not query the
    /// database until the first commit.
    ///
    /// Outside a Tokio runtime, or if `db` is not a PostgreSQL pool, the notifier logs a warning and has no effect.
    pub fn start(db: &DatabaseConnection) -> Self {
        let shutdown = CancellationToken::new();
        let task = Handle::try_current().ok().and_then(|runtime| {
            let signals = signal::subscribe();
            // Take the baseline now, because commits can happen before the task is first polled.
            let baseline = *signals.borrow();
            Some(AbortOnDropHandle::new(
                runtime.spawn(run(Sender::new(db)?, signals, baseline, shutdown.clone()).boxed()),
            ))
        });
        if task.is_none() {
            tracing::warn!("a notifier requires PostgreSQL and a Tokio runtime; other processes will poll for events");
        }
        Self { shutdown, task }
    }

    /// Sends outstanding notifications and closes the connection. Takes up to 30 seconds if the database is
    /// unavailable.
    pub async fn stop(self) {
        self.shutdown.cancel();
        if let Some(task) = self.task {
            // The task only fails if its runtime is shutting down.
            let _ = task.await;
        }
    }
}

/// Sends notifications on a dedicated connection.
struct Sender {
    /// The application's pool, used to resolve the channel.
    db: DatabaseConnection,
    pool: RelayPool,
    channel: Option<Channel>,
}

impl Sender {
    fn new(db: &DatabaseConnection) -> Option<Self> {
        matches!(db.inner, DatabaseConnectionType::SqlxPostgresPoolConnection(_)).then(|| Self {
            db: db.clone(),
            pool: RelayPool::separate(db, APPLICATION_NAME),
            channel: None,
        })
    }

    async fn send(&mut self, notifications: &[Notification]) -> Result<(), StoreError> {
        let result = with_timeout(TIMEOUT, without_logging(self.try_send(notifications))).await;
        // The schema may have been recreated.
        if result.is_err() {
            self.channel = None;
        }
        result
    }

    async fn try_send(&mut self, notifications: &[Notification]) -> Result<(), StoreError> {
        let channel = match &self.channel {
            Some(channel) => channel,
            None => self.channel.insert(Channel::resolve(&self.db).await?),
        };
        for notification in notifications {
            channel.send(self.pool.single.as_ref().unwrap_or(&self.db), *notification).await?;
        }
        Ok(())
    }
}

/// Returns the notifications for the signals raised between two snapshots. A commit supersedes a hint.
fn notifications_between(previous: SignalCounters, current: SignalCounters) -> Vec<Notification> {
    let mut notifications = Vec::new();
    if current.commits != previous.commits {
        notifications.push(Notification::Committed);
    } else if current.hints != previous.hints {
        notifications.push(Notification::Hinted);
    }
    if current.repairs != previous.repairs {
        notifications.push(Notification::Repaired);
    }
    notifications
}

async fn run(
    mut sender: Sender,
    mut signals: watch::Receiver<SignalCounters>,
    mut notified: SignalCounters,
    shutdown: CancellationToken,
) {
    // Set while sending fails.
    let mut backoff = None;
    loop {
        let stopping = tokio::select! {
            () = shutdown.cancelled() => true,
            Ok(_) = signals.wait_for(|current| *current != notified) => false,
        };
        let current = *signals.borrow_and_update();
        let mut delay = DEBOUNCE;
        if current != notified {
            match sender.send(&notifications_between(notified, current)).await {
                Ok(()) => (notified, backoff) = (current, None),
                Err(error) => {
                    if backoff.is_none() {
                        tracing::warn!(
                            error = chain(&error),
                            "failed to notify relays; they will find new events by polling"
                        );
                    }
                    delay += backoff.get_or_insert_with(retry_backoff).next();
                }
            }
        }
        if stopping {
            break;
        }
        let _ = timeout(delay, shutdown.cancelled()).await;
    }
    let RelayPool { in_use, closed, .. } = sender.pool;
    drop(in_use);
    if let Some(closed) = closed {
        let _ = timeout(TIMEOUT, closed).await;
    }
}

fn retry_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(10))
}
