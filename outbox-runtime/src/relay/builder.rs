//! Settings of a relay, checked before it starts.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use sea_orm::DatabaseConnection;
#[cfg(feature = "postgres")]
use sea_orm::DbBackend;
use tokio::sync::watch;
use uuid::Uuid;

#[cfg(feature = "postgres")]
use super::listen;
use super::{
    Relay, RelayStatus, cleanup,
    engine::Engine,
    lease,
    lease::Terms,
    poison::{Listener, PoisonPolicy, Quarantined},
    retention,
    wake::{Heard, Wake},
};
use crate::{
    backoff::RetryPolicy,
    db::{StoreError, pool::Connections},
    retention::{CleanupConfig, Retention, archive::Sink},
    store::outbox::lanes::Lanes,
    transport::Publisher,
};

/// Why a relay did not start.
///
/// ```
/// # use outbox_runtime::RelayError;
/// let error = RelayError::Setting("the lease is 0".into());
/// assert!(error.to_string().contains("lease"));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RelayError {
    /// A setting breaks a promise.
    #[error("the relay was not started: {0}")]
    Setting(String),
    /// The tables are missing or the database cannot be reached.
    #[error("the relay was not started")]
    Store(#[from] StoreError),
    /// The connection pool was closed while it ran. What it held is free when the leases end.
    #[error("the relay ended because its connection pool was closed: stop the relay first, then close the pool")]
    Closed(#[source] StoreError),
    /// Its task was cancelled, or has panicked.
    #[error("the relay's task ended by itself: its async runtime is shutting down, or there is a bug in this library")]
    Ended(#[source] tokio::task::JoinError),
}

/// Settings of a relay. The defaults suit a broker on the same network.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::{LocalBus, Relay};
///
/// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::RelayError> {
/// let relay = Relay::builder(db, bus)
///     .lease(Duration::from_secs(30))
///     .publish_timeout(Duration::from_secs(20))
///     .start()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a relay runs after `start().await`"]
pub struct RelayBuilder<P> {
    db: DatabaseConnection,
    publisher: P,
    pub(super) settings: Settings,
    /// Where to listen, if at all.
    #[cfg(feature = "postgres")]
    listen: Option<DatabaseConnection>,
}

#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) relay_id: Option<String>,
    pub(super) lanes: Option<u16>,
    pub(super) lease: Duration,
    pub(super) publish_timeout: Duration,
    pub(super) batch: usize,
    pub(super) max_in_flight: usize,
    pub(super) poll_min: Duration,
    pub(super) poll_max: Duration,
    pub(super) backoff_min: Duration,
    pub(super) backoff_max: Duration,
    pub(super) suspicious: usize,
    pub(super) retries: RetryPolicy,
    pub(super) poison: PoisonPolicy,
    pub(super) on_quarantine: Option<Listener>,
    pub(super) retention: Option<Retention>,
    pub(super) audits: bool,
    pub(super) archive: Option<Sink>,
    pub(super) pace: CleanupConfig,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            relay_id: None,
            lanes: None,
            lease: Duration::from_secs(15),
            publish_timeout: Duration::from_secs(10),
            batch: 2_000,
            max_in_flight: 256,
            poll_min: Duration::from_millis(5),
            poll_max: Duration::from_millis(1_500),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(30),
            suspicious: 50,
            retries: RetryPolicy::default(),
            poison: PoisonPolicy::default(),
            on_quarantine: None,
            retention: None,
            audits: false,
            archive: None,
            pace: CleanupConfig::default(),
        }
    }
}

impl Settings {
    /// Held back from the lease for what happens between the check and the send.
    pub(super) fn margin(&self) -> Duration {
        self.lease / 5
    }
}

impl Relay {
    /// A relay for the outbox in `db`.
    ///
    /// On `PostgreSQL` and `MariaDB` it works with three connections at most: those of the pool if that has no more, else some of its own
    /// beside it, with the same address, limits and `after_connect`. A metric callback of SeaORM's does not hear of their statements.
    pub fn builder<P: Publisher>(db: DatabaseConnection, publisher: P) -> RelayBuilder<P> {
        RelayBuilder {
            db,
            publisher,
            settings: Settings::default(),
            #[cfg(feature = "postgres")]
            listen: None,
        }
    }
}

impl<P: Publisher> RelayBuilder<P> {
    /// The name under which it holds lanes, unique among running relays. Default: a new UUID per start.
    pub fn relay_id(mut self, id: impl Into<String>) -> Self {
        self.settings.relay_id = Some(id.into());
        self
    }

    /// Refuses to start unless the tables have this many lanes.
    pub fn expect_lanes(mut self, lanes: u16) -> Self {
        self.settings.lanes = Some(lanes);
        self
    }

    /// How long a lane stays ours without renewal (default 15 s, at least 100 ms, at most a day like all times here). It is renewed three times
    /// within it. After a crash the lanes are free when it ends.
    pub fn lease(mut self, ttl: Duration) -> Self {
        self.settings.lease = ttl;
        self
    }

    /// After how long without acknowledgement a publish counts as failed (default 10 s). It must be longer
    /// than the client's own time-out and shorter than four fifths of the lease.
    pub fn publish_timeout(mut self, limit: Duration) -> Self {
        self.settings.publish_timeout = limit;
        self
    }

    /// About how many events one read brings (default 2000, at least 1). Up to about three times as many are in
    /// memory, and up to 256 more whose time to be tried again has come.
    pub fn batch(mut self, events: usize) -> Self {
        self.settings.batch = events.max(1);
        self
    }

    /// How many events, each of another aggregate, are on their way at once (default 256, at least 1), unless the
    /// publisher asks for fewer. One way of a [`Router`](crate::Router) has three quarters of them at most, so that one which
    /// hangs leaves some to the others.
    pub fn max_in_flight(mut self, events: usize) -> Self {
        self.settings.max_in_flight = events.max(1);
        self
    }

    /// The shortest and longest wait between reads that find nothing (default 5 ms and 1.5 s), with jitter of up to half of
    /// it. Commits in the same process end the wait at once, those of other programs if it [listens](Self::listen).
    ///
    /// With the defaults an idle relay sends 1.6 statements a second (measured on `PostgreSQL`: reads, looks at holds,
    /// heartbeats and renewals together) and takes 0.3 % of a core. Longer waits save statements, and where all producers notify they
    /// cost no time.
    pub fn poll(mut self, shortest: Duration, longest: Duration) -> Self {
        self.settings.poll_min = shortest;
        self.settings.poll_max = longest.max(shortest);
        self
    }

    /// The first and longest pause after the publisher was unavailable (default 100 ms and 30 s); it doubles in
    /// between, with jitter. Nothing is sent meanwhile; when it ends, one event is sent to see whether the broker is
    /// back. No attempt is counted, and nothing is written unless the broker takes others meanwhile: then the event waits by itself.
    pub fn backoff(mut self, first: Duration, longest: Duration) -> Self {
        self.settings.backoff_min = first;
        self.settings.backoff_max = longest.max(first);
        self
    }

    /// After rejections of so many different aggregates in a row, without one success, the broker is taken to be at
    /// fault: it counts as unavailable until it takes an event (default 50, at least 2).
    pub fn rejection_threshold(mut self, aggregates: usize) -> Self {
        self.settings.suspicious = aggregates.max(2);
        self
    }

    /// How often and when a rejected event is tried again (default 8 attempts, 1 s to 5 min between them). The times
    /// are kept in the database and counted by its clock; any relay of the lane goes on with them.
    pub fn retries(mut self, retries: RetryPolicy) -> Self {
        self.settings.retries = retries;
        self
    }

    /// What becomes of an event that was rejected as often as allowed, or for good (default: quarantine).
    pub fn poison(mut self, policy: PoisonPolicy) -> Self {
        self.settings.poison = policy;
        self
    }

    /// Called once for each event that this relay quarantines, after it is written down. It should return soon: the
    /// relay waits for it. A panic in it is caught and logged.
    ///
    /// ```
    /// # use outbox_runtime::{LocalBus, Relay};
    /// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::RelayError> {
    /// let (alarms, _seen) = tokio::sync::mpsc::unbounded_channel();
    /// let relay = Relay::builder(db, bus)
    ///     .on_quarantine(move |event| drop(alarms.send(event.event_id)))
    ///     .start()
    ///     .await?;
    /// # Ok(()) }
    /// ```
    pub fn on_quarantine(mut self, listener: impl Fn(&Quarantined) + Send + Sync + 'static) -> Self {
        self.settings.on_quarantine = Some(Listener(Arc::new(listener)));
        self
    }

    /// Whether to be woken by commits in other programs that run a [`Notifier`](crate::Notifier) (default: no):
    /// `PostgreSQL` only.
    ///
    /// It takes one connection beside the pool, with the pool's settings; that is why it is not done unasked, nor is there
    /// anything to hear where no producer runs a notifier. It is never inside a transaction, is pinged once per lease
    /// (at least every 15 s), and after a loss the outbox is read once it listens again. At its start it sends itself a
    /// notification: [`RelayStatus::notifications`] and a warning tell if that does not arrive. Polling goes on as before.
    ///
    /// ```
    /// use outbox_runtime::{LocalBus, Relay};
    ///
    /// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::RelayError> {
    /// let relay = Relay::builder(db, bus).listen(true).start().await?;
    /// # drop(relay);
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "postgres")]
    pub fn listen(mut self, listen: bool) -> Self {
        self.listen = listen.then(|| self.db.clone());
        self
    }

    /// Like [`listen`](Self::listen), on a connection with the settings of `direct`: for relays whose own pool goes
    /// through a pooler in transaction mode, where `LISTEN` has no effect.
    ///
    /// ```
    /// use outbox_runtime::{LocalBus, Relay};
    /// use sea_orm::{ConnectOptions, Database};
    ///
    /// # async fn run(through_pgbouncer: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::BoxError> {
    /// let mut direct = ConnectOptions::new("postgres://app@db:5432/shop");
    /// direct.connect_lazy(true); // the pool itself is not used
    /// let direct = Database::connect(direct).await?;
    /// let relay = Relay::builder(through_pgbouncer, bus).listen_on(direct).start().await?;
    /// # drop(relay);
    /// # Ok(()) }
    /// ```
    #[cfg(feature = "postgres")]
    pub fn listen_on(mut self, direct: DatabaseConnection) -> Self {
        self.listen = Some(direct);
        self
    }

    /// Registers the relay, claims its first lanes and starts its task.
    ///
    /// # Errors
    /// [`RelayError::Setting`] if a setting breaks a promise; [`RelayError::Store`] if the tables are missing
    /// or the database cannot be reached. Later failures of the database are waited out.
    pub async fn start(self) -> Result<Relay, RelayError> {
        #[cfg(feature = "postgres")]
        let listen = self.listen;
        #[cfg(feature = "postgres")]
        if listen.as_ref().is_some_and(|direct| direct.get_database_backend() != DbBackend::Postgres) {
            return Err(cannot_listen());
        }
        let (publisher, mut settings) = (self.publisher, self.settings);
        if let Some(most) = publisher.max_in_flight() {
            settings.max_in_flight = settings.max_in_flight.min(most.max(1));
        }
        check(&settings, publisher.client_timeout())?;
        retention::check(&settings)?;
        let relay_id = settings.relay_id.clone().unwrap_or_else(|| Uuid::now_v7().to_string());
        let Connections { db, in_use, closing } = Connections::beside(&self.db);
        let retention_ms = settings.retention.map(Retention::retention_ms);
        let table = Lanes::new(db.clone(), relay_id.clone(), settings.lease, retention_ms)?;
        let lanes = table.count().await?;
        if let Some(expected) = settings.lanes
            && expected != lanes
        {
            return Err(RelayError::Setting(format!(
                "the outbox tables have {lanes} lanes, {expected} were expected: the number is fixed when the tables are made"
            )));
        }
        table.forget_silent(FORGET_AFTER).await?;
        let terms = Terms { lanes, ttl: settings.lease, margin: settings.margin() };
        let first = lease::round(&table, terms, BTreeMap::new(), Vec::new(), true).await?;

        let (stop, stopped) = watch::channel(false);
        let (status, watched) = watch::channel(RelayStatus { running: true, ..RelayStatus::default() });
        #[cfg(feature = "postgres")]
        let hearing = match listen {
            Some(direct) => {
                listen::start(db.clone(), direct, relay_id.clone(), settings.lease).ok_or_else(cannot_listen)?
            }
            None => watch::channel(Heard::default()).1,
        };
        #[cfg(not(feature = "postgres"))]
        let hearing = watch::channel(Heard::default()).1;
        let cleaner = cleanup::start(&db, in_use.clone(), &relay_id, &settings, stopped.clone(), status.clone())?;
        let wake = Wake::new(stopped, hearing);
        let engine = Engine::new(db, publisher, settings, table, terms, relay_id.clone(), wake, status, first);
        let task = tokio::spawn(async move {
            let _in_use = in_use;
            engine.run().await
        });
        Ok(Relay::new(relay_id, stop, watched, task, cleaner, closing))
    }
}

#[cfg(feature = "postgres")]
fn cannot_listen() -> RelayError {
    RelayError::Setting("only a pool of PostgreSQL connections can listen".into())
}

/// Silent relays are forgotten after this long.
const FORGET_AFTER: Duration = Duration::from_hours(1);

/// The longest time that can be set.
const LONGEST: Duration = Duration::from_hours(24);

fn check(settings: &Settings, client_timeout: Option<Duration>) -> Result<(), RelayError> {
    let (lease, publish) = (settings.lease, settings.publish_timeout);
    let refuse = |text: String| Err(RelayError::Setting(text));
    if lease < Duration::from_millis(100) {
        return refuse(format!("the lease is {lease:?}; it must be at least 100 ms"));
    }
    let longest = [lease, publish, settings.poll_max, settings.backoff_max].into_iter().max().unwrap_or_default();
    if longest > LONGEST {
        return refuse(format!("a time of {longest:?} is set; a day is the longest"));
    }
    let sendable = lease.saturating_sub(settings.margin());
    if publish.is_zero() || publish >= sendable || client_timeout.is_some_and(|client| client >= publish) {
        let client = client_timeout.map_or_else(|| "none".to_owned(), |client| format!("{client:?}"));
        return refuse(format!(
            "the client's time-out ({client}) must be shorter than the publish time-out ({publish:?}), and that shorter than four fifths of the lease ({lease:?})"
        ));
    }
    if settings.poll_min.is_zero() || settings.backoff_min.is_zero() {
        return refuse("the shortest poll and the first back-off must be longer than nothing".into());
    }
    match &settings.relay_id {
        Some(id) if id.is_empty() || id.contains('\0') => refuse("the relay's id is empty or contains U+0000".into()),
        _ => Ok(()),
    }
}
