//! The public API for configuring, starting and stopping a relay.

use std::{pin::pin, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, timeout},
};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    config::{RelayConfig, Topology},
    driver::{Driver, Signals},
    error::RelayError,
    executor::Executor,
    identity::IdentityCheck,
    settings::RelaySettings,
    state::RelayState,
    status::RelayStatus,
    types::Input,
};
use crate::{
    backoff::RetryPolicy,
    db::{Dialect, RelayPool, StoreError, copy, with_deadlines},
    event::check_emitted_events,
    notify::ListenerState,
    retention::{CleanupConfig, CleanupRunner, CleanupStatus, LogRetention, Retention, responses},
    settings::apply_settings,
    store::{
        cleanup::lease::CleanupTask,
        migrations::{check_outbox, pin_schemas},
        outbox::{fanout, feed_writer, local_types, subscriptions::feed_state},
        stats::database,
    },
    telemetry::{Health, without_logging},
    timers,
    transport::{BoxPublisher, Publisher},
};

/// Maximum time to wait for the relay's own connections to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to a background task that publishes committed events at least once, in order per aggregate.
///
/// Any number of relays can serve one outbox. They divide its lanes among themselves, and also fire its timers.
/// The [database transport](crate::transport::DatabaseTransport) needs no relay, and is refused as its publisher.
///
/// Call [`stop`](Self::stop) for a graceful shutdown. Dropping the handle aborts the task: its lanes stay idle until
/// their leases expire, and events in flight are published again.
///
/// ```
/// use outbox_runtime::{Relay, transport::Publisher};
///
/// # async fn run(db: sea_orm::DatabaseConnection, broker: impl Publisher) -> anyhow::Result<()> {
/// let relay = Relay::builder(db, broker).start().await?;
/// relay.status().wait_for(|status| status.caught_up).await?;
/// relay.stop().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping a relay aborts it: keep the handle and call `stop().await`"]
#[doc(alias("dispatcher", "forwarder", "outbox processor", "polling publisher"))]
pub struct Relay {
    id: String,
    lease: Duration,
    shutdown_timeout: Option<Duration>,
    shutdown: CancellationToken,
    status: watch::Receiver<RelayStatus>,
    task: Option<JoinHandle<Result<(), StoreError>>>,
    cleanup: Option<JoinHandle<()>>,
    pool_closed: Option<JoinHandle<()>>,
}

impl Relay {
    /// Returns a builder for a relay that publishes the outbox in `db` through `publisher`.
    ///
    /// On PostgreSQL and MySQL, the relay uses at most three connections. If `db` allows more than three, the relay
    /// opens its own with the same options, so that application load cannot delay its lease renewals. SeaORM's metric
    /// callback does not see statements on those connections. While it cannot open one, it uses `db`.
    ///
    /// If you rotate credentials with `set_connect_options`, the relay copies the new options.
    pub fn builder(db: DatabaseConnection, publisher: impl Publisher) -> RelayBuilder {
        RelayBuilder {
            db,
            publisher: publisher.boxed(),
            config: RelayConfig::default(),
            #[cfg(feature = "postgres")]
            listen: None,
        }
    }

    /// Returns the ID under which the relay owns lanes.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Subscribes to the relay's status. The receiver can outlive the handle.
    pub fn status(&self) -> watch::Receiver<RelayStatus> {
        self.status.clone()
    }

    /// Returns the current [`RelayStatus::health`].
    pub fn health(&self) -> Health {
        self.status.borrow().health()
    }

    /// Awaits `shutdown`, [stops](Self::stop) the relay and returns the output of `shutdown`. Dropping the future aborts
    /// the relay.
    ///
    /// # Errors
    ///
    /// Fails like [`stop`](Self::stop). If the relay fails first, `shutdown` is dropped.
    pub async fn run_until<F: IntoFuture>(mut self, shutdown: F) -> Result<F::Output, RelayError> {
        let mut shutdown = pin!(shutdown.into_future());
        let mut status = self.status();
        let ended = async move {
            let _ = status.wait_for(|status| !status.running).await;
        };
        let output = tokio::select! {
            output = &mut shutdown => output,
            () = ended => {
                // A relay only ends by itself after an error, which `join` returns.
                self.shutdown.cancel();
                self.join().await?;
                shutdown.await
            }
        };
        self.stop().await?;
        Ok(output)
    }

    /// Shuts down gracefully: waits for publishes in flight, stores their results and releases the lanes.
    ///
    /// Lanes with nothing in flight are released immediately. [`RelayBuilder::shutdown_timeout`] limits the wait for
    /// the others. If the future is dropped after its first poll, the shutdown continues in the background.
    ///
    /// # Errors
    ///
    /// Returns [`RelayError::Closed`] if the pool was closed first, or [`RelayError::Ended`] if the task panicked or
    /// was cancelled.
    #[doc(alias("graceful shutdown", "shutdown"))]
    pub async fn stop(mut self) -> Result<(), RelayError> {
        self.shutdown.cancel();
        let result = timeout(self.shutdown_timeout.unwrap_or(Duration::MAX), self.join()).await;
        result.unwrap_or_else(|_| {
            tracing::warn!(relay = %self.id, "shutdown timed out; the relay finishes stopping in the background");
            Ok(())
        })
    }

    async fn join(&mut self) -> Result<(), RelayError> {
        let result = match self.task.take() {
            Some(task) => task.await.map_err(RelayError::Ended)?.map_err(RelayError::Closed),
            None => Ok(()),
        };
        if let Some(mut cleanup) = self.cleanup.take()
            && timeout(self.lease, &mut cleanup).await.is_err()
        {
            cleanup.abort();
        }
        if let Some(pool_closed) = self.pool_closed.take() {
            let _ = timeout(CLOSE_TIMEOUT, pool_closed).await;
        }
        result
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some(task) = &self.task {
            task.abort();
        }
        self.shutdown.cancel();
    }
}

/// Configures and starts a [`Relay`].
///
/// The defaults suit a broker on the same network. The lease, timeout, poll and backoff durations are limited to a day.
#[derive(Clone, Debug)]
#[must_use = "a relay runs after `start().await`"]
pub struct RelayBuilder {
    db: DatabaseConnection,
    publisher: BoxPublisher,
    config: RelayConfig,
    #[cfg(feature = "postgres")]
    listen: Option<DatabaseConnection>,
}

impl RelayBuilder {
    /// Sets the options that are present in `settings`, as if by calling their methods here. Other options keep their
    /// values. Limits are checked at startup, as usual.
    pub fn settings(mut self, settings: RelaySettings) -> Self {
        apply_settings!(
            self,
            settings,
            [
                relay_id,
                outbox_name,
                broker_name,
                lease,
                publish_timeout,
                shutdown_timeout,
                fetch_size,
                max_buffer_bytes,
                max_in_flight,
                rejection_threshold,
                retention
            ]
        );
        if let Some(retries) = settings.retries {
            self.config.retries = retries.apply_to(self.config.retries);
        }
        if let Some(cleanup) = settings.cleanup_config {
            self.config.retention.cleanup = cleanup.apply_to(self.config.retention.cleanup);
        }
        #[cfg(feature = "postgres")]
        apply_settings!(self, settings, [listen]);
        let (poll_min, poll_max) = settings.poll_interval.or(self.config.poll_min, self.config.poll_max);
        let (backoff_min, backoff_max) = settings.backoff.or(self.config.backoff_min, self.config.backoff_max);
        self.poll_interval(poll_min, poll_max).backoff(backoff_min, backoff_max)
    }

    /// Sets the ID under which the relay owns lanes. It must be unique among running relays. Defaults to a new UUID.
    pub fn relay_id(mut self, id: impl Into<String>) -> Self {
        self.config.relay_id = Some(id.into());
        self
    }

    /// Names the outbox after its service and environment, such as `shop-staging`. Defaults to none.
    ///
    /// The first relay records its name and destination in `outbox_owner`. Another relay starts only if it has the
    /// same name and destination. Its broker must also have the recorded identity, or the relay claims no lanes.
    ///
    /// To change the name or the broker, run `outbox reset-owner`.
    pub fn outbox_name(mut self, name: impl Into<String>) -> Self {
        self.config.outbox_name = Some(name.into());
        self
    }

    /// Names the broker, such as `production`. The relay records and compares this name instead of querying the
    /// broker's identity, so every server needs a different name. Unset by default.
    ///
    /// Use this if the broker's permissions prevent that query, or if one webhook receiver has several URLs.
    pub fn broker_name(mut self, name: impl Into<String>) -> Self {
        self.config.broker_name = Some(name.into());
        self
    }

    /// Lets the relay publish an outbox that consumers also read through the
    /// [database transport](crate::transport::DatabaseTransport). By default, the two refuse each other.
    ///
    /// Starting the relay stores this choice in the outbox. It then applies to every process, also after a rollback,
    /// until the relay or the feed is retired. The first such
    /// start makes running relays claim their lanes again, so they may publish some events twice.
    ///
    /// Both sides get every event, and an outage of one does not delay the other. If the feed came first, the relay
    /// omits the events that it had already delivered; [replay](crate::replay) them if they are needed. Skips and
    /// replacements in the outbox apply only to the broker. Under load, the relay waits up to 20 milliseconds to read
    /// more events at once.
    pub fn beside_feed(mut self) -> Self {
        self.config.is_beside_feed = true;
        self
    }

    /// Sets the duration of lane leases. Defaults to 15 seconds, and must be at least 100 milliseconds.
    ///
    /// Leases are renewed three times per duration. After a crash, other relays take over within about one duration.
    /// This is also the timeout of the relay's database operations.
    ///
    /// With 12.5 seconds or less, also reduce the [`publish_timeout`](Self::publish_timeout), for example to 7 seconds
    /// for a lease of 9.
    pub fn lease(mut self, ttl: Duration) -> Self {
        self.config.lease = ttl;
        self
    }

    /// Sets the time after which an unacknowledged publish is cancelled and treated as unavailable. Defaults to 10
    /// seconds.
    ///
    /// It must be longer than the [client's timeout](crate::transport::Destination::client_timeout) and
    /// shorter than four fifths of the [lease](Self::lease).
    ///
    /// The client's timeout is 6 seconds for Redis and NATS, or 9 with `NatsTransport::create_stream`. It is 8 seconds
    /// for SNS, SQS and webhooks, and `message.timeout.ms` for Kafka.
    pub fn publish_timeout(mut self, timeout: Duration) -> Self {
        self.config.publish_timeout = timeout;
        self
    }

    /// Sets the maximum duration of [`Relay::stop`].
    ///
    /// After four fifths of this time, the relay cancels the publishes in flight and releases their lanes. The next
    /// owner publishes those events again. If the database does not respond in the remaining time, `stop` logs a
    /// warning and returns `Ok`, and the lanes become free at the latest when their leases expire.
    ///
    /// By default, `stop` takes at most the publish timeout plus 5 seconds, and up to three lease durations more if
    /// the database is unresponsive.
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.config.shutdown_timeout = Some(timeout);
        self
    }

    /// Sets the target number of events per read. Defaults to 2,000 and must not exceed 1,000,000; 0 is treated as 1.
    ///
    /// The relay buffers about three times this number, plus 256 retries, unless it reaches
    /// [`max_buffer_bytes`](Self::max_buffer_bytes) first.
    pub fn fetch_size(mut self, events: usize) -> Self {
        self.config.fetch_size = events.max(1);
        self
    }

    /// Sets the approximate memory limit for events that are being read, queued or published. Defaults to 64 MiB.
    ///
    /// An event that exceeds the limit is still published. Copies made for or by the publisher are not counted.
    ///
    /// Allow as much again for those copies. The limit applies to decoded events, which can be much larger than their
    /// JSON.
    pub fn max_buffer_bytes(mut self, bytes: usize) -> Self {
        self.config.max_buffer_bytes = bytes;
        self
    }

    /// Sets the maximum number of concurrent publishes, each for a different aggregate. Defaults to 256; 0 is treated
    /// as 1. A lower [`Publisher::max_in_flight`] takes precedence.
    pub fn max_in_flight(mut self, events: usize) -> Self {
        self.config.max_in_flight = events.max(1);
        self
    }

    /// Sets the range of the poll interval, which doubles with jitter while the outbox is empty. Defaults to 5
    /// milliseconds and 1.5 seconds.
    ///
    /// Commits in the same process wake the relay immediately, as do notifications if it listens. With
    /// the defaults, an idle relay sends about 1.8 statements per second to PostgreSQL.
    pub fn poll_interval(mut self, min: Duration, max: Duration) -> Self {
        self.config.poll_min = min;
        self.config.poll_max = max.max(min);
        self
    }

    /// Sets the range of the exponential backoff for an unavailable broker. Defaults to 100 milliseconds and 30
    /// seconds.
    ///
    /// The relay pauses publishing and sends one probe after each delay. These failures do not count towards
    /// [`retries`](Self::retries), so an outage never quarantines events.
    pub fn backoff(mut self, min: Duration, max: Duration) -> Self {
        self.config.backoff_min = min;
        self.config.backoff_max = max.max(min);
        self
    }

    /// Sets how many different aggregates must be rejected in a row before the relay assumes an outage. Further
    /// rejections then count as unavailability until a publish succeeds. Defaults to 50; the minimum is 2.
    pub fn rejection_threshold(mut self, aggregates: usize) -> Self {
        self.config.rejection_threshold = aggregates.max(2);
        self
    }

    /// Sets the retry policy for rejected events. Defaults to 8 attempts, with delays from 1 second to 5 minutes.
    ///
    /// Attempts and retry times are stored in the database, so they survive restarts and handovers. After a permanent
    /// rejection or the last attempt, the event is quarantined until an operator [repairs](crate::admin::repair) it.
    /// Later events of the same aggregate wait, and other aggregates are unaffected.
    #[doc(alias("dead letter", "DLQ", "poison message", "quarantine"))]
    pub fn retries(mut self, retries: RetryPolicy) -> Self {
        self.config.retries = retries;
        self
    }

    /// Sets how long published events stay in the log. By default this relay deletes nothing, but does not prevent
    /// other processes from doing so.
    ///
    /// Pending, held and quarantined events are never deleted. One relay at a time deletes expired events
    /// in the background; see [`cleanup_config`](Self::cleanup_config) and [`RelayStatus::cleanup`].
    ///
    /// Use the same retention for all relays of an outbox. If they differ, the longest retention of any live relay
    /// applies. A relay with no retention or [`Retention::Forever`] does not record late publications, so those events
    /// expire as if they had been published on time.
    pub fn retention(mut self, retention: Retention) -> Self {
        self.config.retention.policy = Some(retention);
        self
    }

    /// Sets the interval, batch size and throttling of cleanup. See [`CleanupConfig`] for the defaults.
    pub fn cleanup_config(mut self, config: CleanupConfig) -> Self {
        self.config.retention.cleanup = config;
        self
    }

    /// Replaces the database transport, with which a service configures its relay until it knows the broker.
    pub(crate) fn with_broker(mut self, publisher: BoxPublisher) -> Self {
        if self.publisher.destination().is_database() {
            self.publisher = publisher;
        }
        self
    }

    pub(crate) fn retention_mut(&mut self) -> &mut LogRetention {
        &mut self.config.retention
    }

    /// Sets whether to listen for commits in processes that run a [`Notifier`](crate::notify::Notifier). Requires
    /// PostgreSQL. Defaults to `false`. Passing `true` keeps the options set by [`listen_on`](Self::listen_on).
    ///
    /// Listening uses one additional connection with the pool's options, and reconnects automatically. Polling
    /// continues as a fallback. [`RelayStatus::notifications`] reports whether notifications arrive.
    ///
    /// In `pg_stat_activity`, this connection is named `outbox listener`, and that of a notifier `outbox notifier`.
    #[cfg(feature = "postgres")]
    pub fn listen(mut self, listen: bool) -> Self {
        self.listen = listen.then(|| self.listen.take().unwrap_or_else(|| self.db.clone()));
        self
    }

    /// Like [`listen`](Self::listen), but connects with the options of `direct`.
    ///
    /// Use this if the relay's pool goes through a transaction-mode pooler, which does not support `LISTEN`. The
    /// connections of `direct` are not used, so it can be created with `connect_lazy`.
    #[cfg(feature = "postgres")]
    pub fn listen_on(mut self, direct: DatabaseConnection) -> Self {
        self.listen = Some(direct);
        self
    }

    /// Checks the schema, claims the first lanes and spawns the relay's task on the current Tokio runtime.
    ///
    /// If the future is dropped, any lanes that it claimed become free when their leases expire.
    ///
    /// # Errors
    ///
    /// Returns [`RelayError::InvalidConfig`] if the configuration is invalid, or [`RelayError::Store`] if the database
    /// is unreachable, has autocommit turned off, or has a missing or incompatible schema. Once started, the relay
    /// retries database errors.
    ///
    /// Returns [`RelayError::OtherService`] if the outbox belongs to another service, and
    /// [`RelayError::OtherTransport`] if consumers subscribe to the database transport and no relay has started
    /// [beside it](Self::beside_feed).
    ///
    /// A setting that would silently stop the relay, such as row-level security, makes it [not ready](Relay::health)
    /// until the setting is corrected. The relay checks again after every four lease durations.
    pub async fn start(self) -> Result<Relay, RelayError> {
        self.start_after(None).await
    }

    pub(crate) fn database(&self) -> &DatabaseConnection {
        &self.db
    }

    pub(crate) fn is_beside_feed(&self) -> bool {
        self.config.is_beside_feed
    }

    /// Runs the startup checks that need no I/O.
    pub(crate) fn validate(&self) -> Result<(), RelayError> {
        check_emitted_events()?;
        let destination = self.publisher.destination();
        self.config.validate(destination.client_timeout)?;
        if destination.includes_database() {
            let problem = "the database transport needs no relay; start only its consumers";
            return Err(RelayError::InvalidConfig(problem.into()));
        }
        if self.config.broker_name.is_some() && destination.label.is_none() {
            let problem = "`broker_name` requires a publisher that returns `Destination::broker`";
            return Err(RelayError::InvalidConfig(problem.into()));
        }
        Ok(())
    }

    /// Like [`start`](Self::start), but the relay claims no lanes until `gate` is cancelled.
    pub(crate) fn start_after(self, gate: Option<CancellationToken>) -> BoxFuture<'static, Result<Relay, RelayError>> {
        Box::pin(self.spawn(gate))
    }

    async fn spawn(self, gate: Option<CancellationToken>) -> Result<Relay, RelayError> {
        self.validate()?;
        let gate = gate.filter(|gate| !gate.is_cancelled());
        let publisher = self.publisher;
        let mut config = self.config;
        config.max_in_flight = publisher.max_in_flight().unwrap_or(usize::MAX).clamp(1, config.max_in_flight);
        let RelayConfig { lease, publish_timeout, shutdown_timeout, .. } = config;
        let id = config.relay_id.clone().unwrap_or_else(|| Uuid::now_v7().to_string());

        let RelayPool { db, single, in_use, closed: pool_closed } = RelayPool::new(&self.db);
        let lanes = check_outbox(&db).await?;
        let schemas = without_logging(pin_schemas(&db)).await?;
        let mut destination = publisher.destination();
        if let Some(name) = config.broker_name.clone() {
            destination = destination.identified_by(move || std::future::ready(Ok(Some(name.clone()))));
        }
        copy::check_transport(destination.is_broker())?;
        local_types::declare(&db).await?;
        let identity = Arc::new(IdentityCheck::new(db.clone(), config.outbox_name.clone(), destination));
        claim_outbox(&db, &identity, config.is_beside_feed).await?;
        config.database = without_logging(database::label(&db)).await?;
        let cleanup = config.retention.runner(&db, CleanupTask::log(&db)?.for_relay(id.clone(), lease)).await?;
        let (listener, notifications) = watch::channel(ListenerState::default());
        #[cfg(feature = "postgres")]
        if let Some(direct) = self.listen {
            crate::notify::listener::spawn(db.clone(), direct, id.clone(), lease, listener.clone())
                .ok_or_else(|| RelayError::InvalidConfig("listening requires a PostgreSQL connection pool".into()))?;
        }
        drop(listener);

        let max_batch_size = publisher.max_batch_size();
        let topology = Topology { dialect: Dialect::of(&db)?, lanes, max_batch_size };
        let monitor = Arc::clone(&identity).start(publish_timeout).await;
        let conflicts = identity.conflicts();
        let mut state = RelayState::new(id.clone(), config.clone(), topology, Instant::now());
        state.handle(Input::Identified(conflicts.borrow().clone()), Instant::now());
        let executor = Executor::new(db.clone(), id.clone(), config.clone(), identity)?;
        let executor = Arc::new(executor.with_idle_pool(single));
        let (sender, status) = watch::channel(state.status(Instant::now()));
        let driver = Driver::register(state, Arc::clone(&executor), sender.clone(), gate.is_some()).await?;

        let shutdown = CancellationToken::new();
        let cleanup =
            cleanup.map(|runner| spawn_cleanup(runner, in_use.clone(), sender, gate.clone(), shutdown.clone()));
        let signals = Signals::new(shutdown.clone(), notifications, conflicts);
        let clearing = responses::spawn(db.clone(), config.retention.cleanup);
        let stop_timers =
            timers::spawn(db, shutdown.child_token(), None, move || Box::pin(Arc::clone(&executor).next_timer()));
        let task = crate::task::spawn(async move {
            let _guards = (clearing, in_use, schemas, monitor);
            let result = driver.run(&publisher, publish_timeout, gate, signals).await;
            stop_timers.await;
            result
        });
        Ok(Relay { id, lease, shutdown_timeout, shutdown, status, task: Some(task), cleanup, pool_closed })
    }
}

async fn claim_outbox(
    db: &DatabaseConnection,
    identity: &IdentityCheck,
    is_beside_feed: bool,
) -> Result<(), RelayError> {
    let profile = identity.profile();
    // The relay of another service must change nothing.
    if is_beside_feed && profile.compare(db).await?.is_none() {
        feed_writer::check_settings(db).await?;
        fanout::enable(db).await?;
    } else if !is_beside_feed && let Some(problem) = feed_state(db).await?.find_conflict() {
        return Err(RelayError::OtherTransport(problem));
    }
    profile.claim_outbox(db).await?.map_or(Ok(()), |problem| Err(RelayError::OtherService(problem)))
}

fn spawn_cleanup(
    runner: CleanupRunner,
    in_use: watch::Receiver<()>,
    status: watch::Sender<RelayStatus>,
    gate: Option<CancellationToken>,
    shutdown: CancellationToken,
) -> JoinHandle<()> {
    let run = runner.run(shutdown.clone(), move |cleanup: &CleanupStatus| {
        status.send_modify(|status| status.cleanup.clone_from(cleanup));
    });
    crate::task::spawn(async move {
        let _in_use = in_use;
        if let Some(gate) = gate
            && shutdown.run_until_cancelled(gate.cancelled()).await.is_none()
        {
            return;
        }
        with_deadlines(Box::pin(run)).await;
    })
}
