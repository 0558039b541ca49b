//! Tells relays in other programs that something was committed here.

use std::{sync::Arc, time::Duration};

use sea_orm::{DatabaseConnection, SqlxPostgresConnector};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::{JoinError, JoinHandle},
    time::{sleep, timeout},
};

use super::{
    channel::{Channel, Word, connection_of_its_own},
    signal,
    signal::SignalCounters,
};
use crate::{backoff::Backoff, db::StoreError, telemetry};

/// Commits that follow each other within this time share one notification.
const DEBOUNCE: Duration = Duration::from_millis(10);
/// After this long without an answer the connection is given up.
const PATIENCE: Duration = Duration::from_secs(10);
/// As it is listed in `pg_stat_activity`.
const NAME: &str = "outbox notifier";

/// Why a notifier did not start, or did not end by itself.
///
/// ```
/// use outbox_runtime::NotifierError;
///
/// assert!(NotifierError::NotPostgres.to_string().contains("PostgreSQL"));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotifierError {
    /// Only `PostgreSQL` knows notifications.
    #[error("a notifier needs a pool of PostgreSQL connections: elsewhere relays find what was committed by polling")]
    NotPostgres,
    /// It was started outside of a tokio runtime.
    #[error("a notifier runs in a tokio runtime: start it inside one")]
    NoRuntime,
    /// Its task was cancelled.
    #[error("the notifier's task was cancelled: its async runtime is shutting down")]
    Ended(#[source] JoinError),
}

/// What a notifier is doing.
///
/// ```
/// # async fn wait_for_one(notifier: &outbox_runtime::Notifier) {
/// let mut status = notifier.status();
/// let _ = status.wait_for(|status| status.sent >= 1).await;
/// # }
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NotifierStatus {
    /// Its task lives.
    pub running: bool,
    /// Notifications sent since the start; one may stand for all commits of 10 ms.
    pub sent: u64,
    /// Notifications that failed since the last one that was sent.
    pub failures: u64,
    /// The last failure. It is kept when things work again.
    pub last_error: Option<Arc<str>>,
}

/// Tells relays in other programs, by `NOTIFY`, that events were committed in this one: `PostgreSQL` only.
///
/// It is a convenience: without it a relay finds the events at its next poll. A relay takes part that was started with
/// [`RelayBuilder::listen`](crate::RelayBuilder::listen). One notifier serves all saves of the program.
///
/// - It sends on a connection of its own, which it opens at the first commit, beside the pool's. `NOTIFY` inside the
///   business transactions would make their commits wait for each other (measured: 0.53 of the rate with 8 writers, 0.33
///   with 32).
/// - The first commit is told of at once, those of the next 10 ms together. After a save in a transaction that is not ours,
///   whose commit cannot be seen, relays are told to look several times soon.
/// - It never delays, fails or repeats a save. When the database is away it tries again after 100 ms to 10 s.
///
/// Dropping it ends it at once; [`Notifier::stop`] tells of the last commits first.
///
/// ```
/// use outbox_runtime::Notifier;
///
/// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), outbox_runtime::NotifierError> {
/// let notifier = Notifier::start(&db)?;
/// // … saves …
/// notifier.stop().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a notifier ends it: keep the handle and call `stop().await`"]
pub struct Notifier {
    stop: watch::Sender<bool>,
    status: watch::Receiver<NotifierStatus>,
    task: Option<JoinHandle<()>>,
}

impl Notifier {
    /// Starts its task for the outbox that `db` reaches. Nothing is asked of the database before something is committed.
    ///
    /// Behind a pooler it works in every mode.
    ///
    /// # Errors
    /// [`NotifierError::NotPostgres`] if `db` is no pool of `PostgreSQL` connections, [`NotifierError::NoRuntime`] outside
    /// of a tokio runtime.
    pub fn start(db: &DatabaseConnection) -> Result<Self, NotifierError> {
        let runtime = Handle::try_current().map_err(|_| NotifierError::NoRuntime)?;
        let (stop, stopped) = watch::channel(false);
        let (status, watched) = watch::channel(NotifierStatus { running: true, ..NotifierStatus::default() });
        let teller = Teller { db: db.clone(), own: own(db).ok_or(NotifierError::NotPostgres)?, channel: None };
        // Heard from now on, and not from when the task first runs.
        let signals = signal::listen();
        let task = runtime.spawn(run(teller, signals, stopped, status));
        Ok(Self { stop, status: watched, task: Some(task) })
    }

    /// Follows what it does.
    pub fn status(&self) -> watch::Receiver<NotifierStatus> {
        self.status.clone()
    }

    /// Tells of what was committed last and closes its connection. It takes at most 30 s, if the database is away.
    ///
    /// # Errors
    /// [`NotifierError::Ended`] if its task was cancelled, because the async runtime is shutting down.
    pub async fn stop(mut self) -> Result<(), NotifierError> {
        self.stop.send_replace(true);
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

struct Teller {
    /// The program's pool, which knows the `search_path`.
    db: DatabaseConnection,
    own: DatabaseConnection,
    channel: Option<Channel>,
}

fn own(db: &DatabaseConnection) -> Option<DatabaseConnection> {
    connection_of_its_own(db, NAME, PATIENCE).map(SqlxPostgresConnector::from_sqlx_postgres_pool)
}

impl Teller {
    /// How many there were.
    async fn tell(&mut self, words: &[Word]) -> Result<u64, StoreError> {
        let told = timeout(PATIENCE, self.tell_now(words)).await.unwrap_or(Err(StoreError::TimedOut(PATIENCE)));
        if told.is_err() {
            // The schema may be another one by now, and the connection one that will never answer.
            self.channel = None;
            self.own = own(&self.db).unwrap_or_else(|| self.own.clone());
        }
        told
    }

    async fn tell_now(&mut self, words: &[Word]) -> Result<u64, StoreError> {
        let channel = match &self.channel {
            Some(channel) => channel,
            None => self.channel.insert(Channel::of(&self.db).await?),
        };
        let mut sent = 0;
        for word in words {
            channel.say(&self.own, *word).await?;
            sent += 1;
        }
        Ok(sent)
    }
}

/// What to say of it. A commit is said first and makes a hint of the same time needless.
fn news(told: SignalCounters, said: SignalCounters) -> Vec<Word> {
    let mut words = Vec::new();
    if said.commits != told.commits {
        words.push(Word::Committed);
    } else if said.hints != told.hints {
        words.push(Word::Soon);
    }
    if said.repairs != told.repairs {
        words.push(Word::Repaired);
    }
    words
}

/// Runs until it is stopped or nobody holds the handle.
async fn run(
    mut teller: Teller,
    mut signals: watch::Receiver<SignalCounters>,
    mut stopped: watch::Receiver<bool>,
    status: watch::Sender<NotifierStatus>,
) {
    let mut told = *signals.borrow_and_update();
    let mut waits = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
    loop {
        let stopping = tokio::select! {
            _ = stopped.wait_for(|stop| *stop) => true,
            Ok(_) = signals.wait_for(|said| *said != told) => false,
        };
        let said = *signals.borrow_and_update();
        if said != told {
            match teller.tell(&news(told, said)).await {
                Ok(sent) => {
                    told = said;
                    waits = Backoff::new(Duration::from_millis(100), Duration::from_secs(10));
                    status.send_modify(|status| (status.sent, status.failures) = (status.sent + sent, 0));
                }
                Err(error) => {
                    let text = format!("relays could not be told of a commit: {}", telemetry::chain(&error));
                    if status.borrow().failures == 0 {
                        telemetry::warning!("{text}; they find it by polling");
                    }
                    status.send_modify(|status| {
                        status.failures += 1;
                        status.last_error = Some(text.into());
                    });
                    if !stopping {
                        pause(&mut stopped, waits.next()).await;
                    }
                }
            }
        }
        if stopping {
            break;
        }
        pause(&mut stopped, DEBOUNCE).await;
    }
    // If it does not close in time, it is dropped.
    let _ = timeout(PATIENCE, teller.own.close()).await;
    status.send_modify(|status| status.running = false);
}

/// Whether it was asked to stop meanwhile.
async fn pause(stopped: &mut watch::Receiver<bool>, wait: Duration) -> bool {
    tokio::select! {
        _ = stopped.wait_for(|stop| *stop) => true,
        () = sleep(wait) => false,
    }
}
