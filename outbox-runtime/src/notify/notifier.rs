//! Forwards this process's commit and repair signals to other processes with `NOTIFY`.

use std::{sync::Arc, time::Duration};

use sea_orm::{DatabaseConnection, SqlxPostgresConnector};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::{JoinError, JoinHandle},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::{
    channel::{Channel, Notification, TIMEOUT, dedicated_pool},
    signal::{self, SignalCounters},
};
use crate::{
    backoff::Backoff,
    db::{StoreError, with_timeout},
    telemetry::{chain, quiet},
};

const APPLICATION_NAME: &str = "outbox notifier";
/// Minimum time between sends. Commits within this time share one notification.
const DEBOUNCE: Duration = Duration::from_millis(10);

/// An error from starting or stopping a [`Notifier`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotifierError {
    /// The connection is not a PostgreSQL pool.
    #[error("a notifier requires a PostgreSQL connection pool; on other databases, relays poll for new events")]
    NotPostgres,
    /// The notifier was started outside a Tokio runtime.
    #[error("a notifier must be started inside a Tokio runtime")]
    NoRuntime,
    /// The background task was cancelled.
    #[error("the notifier task was cancelled because the Tokio runtime is shutting down")]
    Ended(#[source] JoinError),
}

/// A snapshot of a [`Notifier`]'s state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotifierStatus {
    /// Whether the background task is running.
    pub running: bool,
    /// Number of notifications sent. One notification can cover many commits.
    pub sent: u64,
    /// Number of consecutive failed attempts.
    pub failures: u64,
    /// The most recent error. Not cleared on recovery.
    pub last_error: Option<Arc<str>>,
}

/// Wakes other processes when this process commits events. Requires PostgreSQL.
///
/// A notifier only reduces latency: without one, they find new events at their next poll. They opt in with
/// [`RelayBuilder::listen`](crate::relay::RelayBuilder::listen) or
/// [`DatabaseBus::listen`](crate::transport::DatabaseBus::listen). One notifier covers all saves in the process.
///
/// - It sends `NOTIFY` on one additional connection, opened at the first commit. Sending inside the application's
///   transactions would serialize their commits, which reduced throughput to 53% with 8 writers and 33% with 32.
/// - The first commit is notified immediately. Commits in the following 10 ms share one notification.
/// - The library cannot observe the commit of a transaction that it did not begin. After a save in such a
///   transaction, listeners poll several times in quick succession.
/// - It never delays or fails a save. Failed notifications are retried with a backoff of 100 ms to 10 seconds.
///
/// Dropping the notifier aborts its task. Call [`stop`](Self::stop) to send outstanding notifications first.
///
/// ```
/// use outbox_runtime::notify::Notifier;
///
/// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), outbox_runtime::notify::NotifierError> {
/// let notifier = Notifier::builder(db).start().await?;
/// // Save aggregates.
/// notifier.stop().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a notifier stops it; keep the handle and call `stop().await`"]
pub struct Notifier {
    shutdown: CancellationToken,
    status: watch::Receiver<NotifierStatus>,
    task: Option<JoinHandle<()>>,
}

impl Notifier {
    /// Returns a builder for a notifier of the outbox in `db`, which may be behind a pooler in any pooling mode.
    pub fn builder(db: DatabaseConnection) -> NotifierBuilder {
        NotifierBuilder { db }
    }

    /// Returns a receiver for status updates.
    pub fn status(&self) -> watch::Receiver<NotifierStatus> {
        self.status.clone()
    }

    /// Awaits `shutdown`, [stops](Self::stop) the notifier and returns the output of `shutdown`. Dropping the future
    /// aborts the notifier.
    ///
    /// # Errors
    /// Fails like [`stop`](Self::stop).
    pub async fn run_until<F: IntoFuture>(self, shutdown: F) -> Result<F::Output, NotifierError> {
        let output = shutdown.await;
        self.stop().await?;
        Ok(output)
    }

    /// Sends outstanding notifications and closes the connection. Takes up to 30 seconds if the database is
    /// unavailable.
    ///
    /// # Errors
    /// Returns [`NotifierError::Ended`] if the task was cancelled because its runtime is shutting down.
    pub async fn stop(mut self) -> Result<(), NotifierError> {
        self.shutdown.cancel();
        match self.task.take() {
            Some(task) => task.await.map_err(NotifierError::Ended),
            None => Ok(()),
        }
    }
}

impl Drop for Notifier {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
    }
}

/// Starts a [`Notifier`].
#[derive(Clone, Debug)]
#[must_use = "a notifier runs after `start().await`"]
pub struct NotifierBuilder {
    db: DatabaseConnection,
}

impl NotifierBuilder {
    /// Spawns the notifier's task on the current Tokio runtime. Does not query the database until the first commit.
    ///
    /// # Errors
    /// Returns [`NotifierError::NotPostgres`] if the connection is not a PostgreSQL pool, or
    /// [`NotifierError::NoRuntime`] outside a Tokio runtime.
    #[allow(clippy::unused_async, reason = "every component is started in the same way")]
    pub async fn start(self) -> Result<Notifier, NotifierError> {
        let runtime = Handle::try_current().map_err(|_| NotifierError::NoRuntime)?;
        let sender = Sender::new(&self.db).ok_or(NotifierError::NotPostgres)?;
        let shutdown = CancellationToken::new();
        let (status_tx, status) = watch::channel(NotifierStatus { running: true, ..NotifierStatus::default() });
        let signals = signal::subscribe();
        // Take the baseline now, because commits can happen before the task is first polled.
        let baseline = *signals.borrow();
        let task = runtime.spawn(run(sender, signals, baseline, shutdown.clone(), status_tx));
        Ok(Notifier { shutdown, status, task: Some(task) })
    }
}

/// Sends notifications on a dedicated connection.
struct Sender {
    /// The application's pool, used only to resolve the channel.
    db: DatabaseConnection,
    connection: DatabaseConnection,
    channel: Option<Channel>,
}

impl Sender {
    fn new(db: &DatabaseConnection) -> Option<Self> {
        let connection = SqlxPostgresConnector::from_sqlx_postgres_pool(dedicated_pool(db, APPLICATION_NAME)?);
        Some(Self { db: db.clone(), connection, channel: None })
    }

    async fn send(&mut self, notifications: &[Notification]) -> Result<(), StoreError> {
        let result = with_timeout(TIMEOUT, quiet(self.try_send(notifications))).await;
        // Start over after a failure: the connection may be dead, and the schema may have been recreated.
        if result.is_err()
            && let Some(sender) = Self::new(&self.db)
        {
            *self = sender;
        }
        result
    }

    async fn try_send(&mut self, notifications: &[Notification]) -> Result<(), StoreError> {
        let channel = match &self.channel {
            Some(channel) => channel,
            None => self.channel.insert(Channel::resolve(&self.db).await?),
        };
        for notification in notifications {
            channel.send(&self.connection, *notification).await?;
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
    status: watch::Sender<NotifierStatus>,
) {
    let mut backoff = retry_backoff();
    loop {
        let stopping = tokio::select! {
            () = shutdown.cancelled() => true,
            Ok(_) = signals.wait_for(|current| *current != notified) => false,
        };
        let current = *signals.borrow_and_update();
        let mut delay = DEBOUNCE;
        if current != notified {
            let notifications = notifications_between(notified, current);
            match sender.send(&notifications).await {
                Ok(()) => {
                    notified = current;
                    backoff = retry_backoff();
                    status.send_modify(|status| {
                        status.sent += notifications.len() as u64;
                        status.failures = 0;
                    });
                }
                Err(error) => {
                    let error = chain(&error);
                    let message = format!("failed to notify relays: {error}");
                    if status.borrow().failures == 0 {
                        tracing::warn!(error, "failed to notify relays; they will find new events by polling");
                    }
                    status.send_modify(|status| {
                        status.failures += 1;
                        status.last_error = Some(message.into());
                    });
                    delay += backoff.next();
                }
            }
        }
        if stopping {
            break;
        }
        let _ = timeout(delay, shutdown.cancelled()).await;
    }
    let _ = timeout(TIMEOUT, sender.connection.close()).await;
    status.send_modify(|status| status.running = false);
}

fn retry_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(100), Duration::from_secs(10))
}
