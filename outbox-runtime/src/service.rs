//! Starts, supervises and stops relays, consumers and notifiers as a group.
//!
//! A service configures its components through closures. A `ConsumerBuilder` or `RelayBuilder` always has a database,
//! so it is valid in a service or alone, and the service still names the database once. A `Transport` does no I/O:
//! publishers and sources connect later and are retried, so an outage cannot prevent a start.
//!
//! A service's readiness ignores its components. Their problems usually affect every replica. A failed consumer ends
//! the service only if its pool was closed or it never subscribed: the relays could then only wait forever, or publish
//! events that it would miss.

use std::{collections::HashSet, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use sea_orm::DatabaseConnection;
use tokio::{sync::watch, task::JoinError};
use tokio_util::{
    sync::{CancellationToken, DropGuard},
    task::AbortOnDropHandle,
};

#[cfg(feature = "postgres")]
use crate::notify::Notifier;
use crate::{
    admin::periodic::{self, Target},
    aggregate::Append,
    backoff::Backoff,
    consumer::{
        Consumer, ConsumerBuilder, ConsumerControl, ConsumerError, ConsumerStatus, ConsumerTask, ExternalIndex, Index,
        Projection, ProjectionBuilder, kind::HasTables,
    },
    db::{StoreError, is_outage},
    event::{BoxError, DuplicateEventError, EventOf, check_emitted_events, local::linked_types},
    recurring::{Declaration, Recurring, Runner, Schedule, StartError},
    relay::{Relay, RelayBuilder, RelayError, RelayStatus},
    retention::{CleanupConfig, LogRetention, Retention},
    store::{
        migrations::{check_outbox, has_outbox, pin_schemas},
        outbox::{
            feed_writer, firing, local_types, producer,
            subscriptions::{self, feed_state},
        },
        stats::database,
    },
    telemetry::{Health, chain},
    timers,
    transport::{BoxPublisher, BoxSource, BoxTransport, DatabaseBus, Publisher, Source, Transport},
};

const SECOND_BROKER: &str =
    "an outbox has one broker; call `publish_to` once, on a service with the database transport";

/// A failure of a [`Service`] or of one of its components.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ServiceError {
    /// A setting is out of range or conflicts with another.
    #[error("invalid service configuration: {0}")]
    InvalidConfig(String),
    /// Two structs in the program emit the same event type and version.
    #[error(transparent)]
    DuplicateEvent(#[from] DuplicateEventError),
    /// The transport could not create the publisher or a source. No component was started.
    #[error("invalid transport configuration")]
    Transport(#[source] BoxError),
    /// A relay returned an error or panicked.
    #[error("the relay failed")]
    Relay(#[from] RelayError),
    /// A consumer returned an error or panicked, or its source closed.
    #[error("consumer `{name}` failed")]
    #[non_exhaustive]
    Consumer {
        /// The consumer's name.
        name: String,
        /// The consumer's error.
        source: ConsumerError,
    },
    /// A database in which the service fires timers or cleans up is unreachable, or has no compatible outbox.
    #[error("failed to start the service")]
    Store(#[from] StoreError),
    /// The Tokio runtime that started the service is shutting down.
    #[error("the service task was cancelled")]
    Ended(#[source] JoinError),
}

/// A handle to a relay and consumers that start and stop together, each in its own task.
///
/// Outages and handler errors are retried. A consumer that fails permanently or panics stops alone and is not
/// restarted: the service logs the error and returns it on shutdown. Its [health](ServiceStatus::health) names the
/// consumer.
///
/// The service ends if a relay fails, a pool is closed, or a consumer fails before its source has first connected. It
/// then stops the other components gracefully, and [`run_until`](Self::run_until) returns the error.
///
/// Dropping the handle aborts all components, which has the same effect as a crash.
///
/// ```
/// use outbox_runtime::prelude::*;
/// use tokio_util::sync::CancellationToken;
/// # #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// # #[event(type = "order.paid", version = 1)]
/// # struct OrderPaid { cents: i64 }
/// # #[derive(Debug, EventSet)]
/// # enum OrderEvent { Paid(OrderPaid) }
/// # async fn bill(_: OrderEvent, _: Delivery, _: &Tx) -> anyhow::Result<()> { Ok(()) }
///
/// async fn run(db: sea_orm::DatabaseConnection, shutdown: CancellationToken) -> anyhow::Result<()> {
///     let service = Service::builder(db)
///         .consumer("billing", |consumer| consumer.on(bill))
///         .start()
///         .await?;
///     service.run_until(shutdown.cancelled()).await?;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
#[must_use = "dropping a service aborts it: keep the handle and call `run_until` or `stop`"]
#[doc(alias("supervisor", "lifecycle"))]
pub struct Service {
    status: ServiceStatus,
    supervisor: SupervisorTask,
}

impl Service {
    /// Returns a builder for a service that delivers the events of the outbox in `db` to consumers in that database.
    ///
    /// The service uses the [database transport](DatabaseBus), unless [`transport`](ServiceBuilder::transport) selects
    /// a broker. In both cases, it fires timers and applies its [retention](ServiceBuilder::retention).
    ///
    /// To combine components that have no database in common, start with [`ServiceBuilder::default`].
    pub fn builder(db: DatabaseConnection) -> ServiceBuilder {
        let components = Components { outbox: Some(db), ..Components::default() };
        ServiceBuilder { components, ..ServiceBuilder::default() }
    }

    /// Returns a view of the components' status, which can outlive the service.
    #[doc(alias("health check", "liveness", "readiness"))]
    pub fn status(&self) -> ServiceStatus {
        self.status.clone()
    }

    /// Awaits `shutdown`, [stops](Self::stop) the service and returns the output of `shutdown`.
    ///
    /// Pass a signal, `token.cancelled()` for a `CancellationToken`, or an HTTP server with its own graceful shutdown,
    /// so that the service outlives the last request. Dropping the future aborts all components.
    ///
    /// # Errors
    ///
    /// Fails like [`stop`](Self::stop). If a failure ends the service before `shutdown` completes, drops `shutdown`.
    #[doc(alias("graceful shutdown", "with_graceful_shutdown"))]
    pub async fn run_until<F: IntoFuture>(mut self, shutdown: F) -> Result<F::Output, ServiceError> {
        let output = tokio::select! {
            output = shutdown.into_future() => output,
            error = failure(&mut self.supervisor) => return Err(error),
        };
        self.stop().await?;
        Ok(output)
    }

    /// Shuts down gracefully: first the relays, then the consumers and then the notifiers, each within its timeout.
    ///
    /// Dropping the future aborts the components that are still running, except for a relay that is already stopping.
    ///
    /// # Errors
    ///
    /// Returns the failure of a relay, or else the first failure of any component, before or during the shutdown.
    pub async fn stop(self) -> Result<(), ServiceError> {
        self.status.shutdown.cancel();
        self.supervisor.await.map_err(ServiceError::Ended)?
    }
}

/// Configures and starts a [`Service`].
///
/// [`relay`](Self::relay) and [`consumer`](Self::consumer) use the service's database and transport. The `add_` methods
/// accept components with any database, publisher or source.
///
/// `ServiceBuilder::default()` has no database, transport or relay. It fails to start after a call that needs them.
#[derive(Default, derive_more::Debug)]
#[debug("ServiceBuilder {{ relay: {relay:?}, retention: {retention:?}, .. }}")]
#[must_use = "a service runs after `start().await`"]
pub struct ServiceBuilder {
    /// `None` selects the database transport with its default options.
    transport: Option<BoxTransport>,
    /// The broker of `publish_to`.
    beside_feed: Option<Result<BoxPublisher, BoxError>>,
    /// The options from `relay`. The transport may still change, so the relay gets its publisher at the start.
    relay: Option<Box<RelayBuilder>>,
    omits_relay: bool,
    omits_timers: bool,
    /// Unused if there is a relay, which has its own copy.
    retention: LogRetention,
    /// A consumer without a source gets one from the transport at the start.
    consumers: Vec<(ConsumerBuilder, Option<BoxSource<'static>>)>,
    components: Components,
}

impl ServiceBuilder {
    /// Sets the transport to which the service publishes, and from which its consumers and projections read. Defaults
    /// to a [`DatabaseBus`] in the service's database, which needs no relay.
    ///
    /// The transport also applies to the consumers and relay options that precede this call. A later call replaces it.
    /// To keep the consumers on the database transport, use [`publish_to`](Self::publish_to) instead.
    ///
    /// ```
    /// # use outbox_runtime::{ServiceBuilder, prelude::*};
    /// # async fn bill(_: Envelope, _: Delivery, _: &Tx) -> anyhow::Result<()> { Ok(()) }
    /// fn service(db: sea_orm::DatabaseConnection, broker: Option<impl Transport + 'static>) -> ServiceBuilder {
    ///     let service = Service::builder(db).consumer("billing", |consumer| consumer.on(bill));
    ///     match broker {
    ///         Some(broker) => service.transport(broker),
    ///         None => service,
    ///     }
    /// }
    /// ```
    #[doc(alias = "broker")]
    pub fn transport(mut self, transport: impl Transport + 'static) -> Self {
        self.database("transport");
        self.transport = Some(Box::new(transport));
        self
    }

    /// Also publishes the events to `broker`, while the service's consumers and projections continue to read its
    /// [`DatabaseBus`]. [`start`](Self::start) fails if the service already has a broker, or is built
    /// [`without_relay`](Self::without_relay).
    ///
    /// This adds a relay [beside the feed](RelayBuilder::beside_feed), and is safe in a rolling deployment. The relay
    /// publishes the events since its first start. If the call is removed again, they wait for a relay until that is
    /// retired with `outbox retire relay`.
    ///
    /// ```
    /// # use outbox_runtime::{prelude::*, transport::Transport};
    /// # async fn start(db: sea_orm::DatabaseConnection, kafka: impl Transport) -> anyhow::Result<Service> {
    /// let service = Service::builder(db).publish_to(kafka).start().await?;
    /// # Ok(service) }
    /// ```
    #[doc(alias("fan-out", "bridge", "forward"))]
    #[expect(clippy::needless_pass_by_value, reason = "a service owns its transports")]
    pub fn publish_to(mut self, broker: impl Transport) -> Self {
        self.database("publish_to");
        if self.beside_feed.replace(broker.publisher().map(Publisher::boxed)).is_some() {
            self.refuse(SECOND_BROKER.into());
        }
        self
    }

    /// Sets the options of the service's relay, as in `.relay(|relay| relay.outbox_name("shop"))`.
    ///
    /// [`start`](Self::start) fails unless [`transport`](Self::transport) or [`publish_to`](Self::publish_to) gives the
    /// service a broker, because the database transport has no relay.
    pub fn relay(mut self, configure: impl FnOnce(RelayBuilder) -> RelayBuilder) -> Self {
        self.relay = Some(Box::new(configure(self.take_relay())));
        self
    }

    fn take_relay(&mut self) -> RelayBuilder {
        if let Some(relay) = self.relay.take() {
            return *relay;
        }
        let db = self.database("relay");
        let mut relay = Relay::builder(db.clone(), DatabaseBus::new(db));
        relay.retention_mut().clone_from(&self.retention);
        relay
    }

    /// Returns the database that `method` needs. Without one, makes the start fail and returns a disconnected handle.
    fn database(&mut self, method: &str) -> DatabaseConnection {
        if self.components.outbox.is_none() {
            self.refuse(format!("`{method}` needs the service's database; begin with `Service::builder(db)`"));
        }
        self.components.outbox.clone().unwrap_or_default()
    }

    fn refuse(&mut self, problem: String) {
        self.components.error.get_or_insert(ServiceError::InvalidConfig(problem));
    }

    /// Omits the service's relay, for a process that only consumes or whose outbox is published by another process.
    ///
    /// The service still applies its [retention](Self::retention). If its database has an outbox at the start, it also
    /// fires the timers, unless you call [`without_timers`](Self::without_timers).
    ///
    /// [`start`](Self::start) fails if the database role cannot read those timers, or if the service also calls
    /// [`publish_to`](Self::publish_to), which needs the relay.
    pub fn without_relay(mut self) -> Self {
        self.omits_relay = true;
        self
    }

    /// Leaves the timers of the service's outbox to other processes, for example because its database role cannot
    /// append events. This does not affect [`recurring`](Self::recurring) or [`add_timers`](Self::add_timers).
    ///
    /// A relay always fires timers. With a broker, [`start`](Self::start) therefore fails unless you also call
    /// [`without_relay`](Self::without_relay).
    pub fn without_timers(mut self) -> Self {
        self.omits_timers = true;
        self
    }

    /// Sets how long published events stay in the log. By default this service deletes nothing, but does not prevent
    /// other processes from doing so. Events that are pending, or that a subscription has not read, are never deleted.
    /// Cleanup begins once all consumers of the service have subscribed.
    ///
    /// The longest retention of any live service or relay applies. A service without a relay counts as live for up to
    /// 30 seconds after it has stopped.
    ///
    /// The service's consumers and projections that read this log keep their inbox rows equally long, and for at least
    /// seven days. That excludes those with an [`inbox_retention`](ConsumerBuilder::inbox_retention), and those that
    /// have ever been unordered or accepted foreign events.
    ///
    /// A rebuild needs the log, so [`start`](Self::start) refuses a finite retention if a projection reads this log
    /// without [`allow_log_expiry`](ConsumerBuilder::allow_log_expiry). To keep the log, use
    /// [`inbox_retention`](Self::inbox_retention) instead.
    pub fn retention(self, retention: Retention) -> Self {
        self.set_retention("retention", |settings| settings.policy = Some(retention))
    }

    /// Sets how long the service's consumers and projections keep their inbox rows, without expiring the log.
    ///
    /// They inherit this instead of the log's [`retention`](Self::retention), with the same minimum of seven days and
    /// the same exclusions. In particular, it applies only to those that read just the log in their own database.
    pub fn inbox_retention(mut self, retention: Duration) -> Self {
        self.components.inbox_retention = Some(retention);
        self
    }

    /// Sets the interval, batch size and throttling of the log's cleanup. See [`CleanupConfig`] for the defaults.
    pub fn cleanup_config(self, config: CleanupConfig) -> Self {
        self.set_retention("cleanup_config", |settings| settings.cleanup = config)
    }

    fn set_retention(mut self, method: &str, set: impl Fn(&mut LogRetention)) -> Self {
        self.database(method);
        set(&mut self.retention);
        if let Some(relay) = &mut self.relay {
            set(relay.retention_mut());
        }
        self
    }

    /// Adds a consumer with the handlers and options that `configure` sets. See [`Consumer::builder`] for the
    /// requirements on `name`. [`start`](Self::start) fails if the name is repeated.
    pub fn consumer(mut self, name: &str, configure: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder) -> Self {
        let consumer = configure(Consumer::builder(self.database("consumer"), name).in_service());
        self.consumers.push((consumer, None));
        self
    }

    /// Adds a [`Projection`], like [`consumer`](Self::consumer). With a broker, give it a [log](ConsumerBuilder::outbox)
    /// and call [`order_by_aggregate`](ConsumerBuilder::order_by_aggregate).
    pub fn projection<K: HasTables>(
        mut self,
        name: &str,
        configure: impl FnOnce(ProjectionBuilder) -> ConsumerBuilder<K>,
    ) -> Self {
        let projection = configure(Projection::builder(self.database("projection"), name));
        self.consumers.push((projection.into(), None));
        self
    }

    /// Adds an [`Index`] that keeps a search index or cache up to date. See [`consumer`](Self::consumer) for the
    /// requirements on `name`.
    pub fn index(self, name: &str, index: impl ExternalIndex) -> Self {
        self.index_with(name, index, |index| index)
    }

    /// Like [`index`](Self::index), with the options that `configure` sets.
    pub fn index_with(
        mut self,
        name: &str,
        index: impl ExternalIndex,
        configure: impl FnOnce(ConsumerBuilder<Index>) -> ConsumerBuilder<Index>,
    ) -> Self {
        let index = configure(Index::builder(self.database("index"), name, index));
        self.consumers.push((index.into(), None));
        self
    }

    /// Appends `event(due_at)` at each due time of `schedule`: once, with any number of replicas and restarts.
    ///
    /// Times follow the database clock, and are truncated to microseconds. Both functions of [`Recurring`] are called
    /// repeatedly, and should depend only on their argument.
    ///
    /// The next occurrence is a timer that only services with this declaration fire. A changed
    /// schedule counts from the start of the service. If its next time is earlier, it replaces the stored occurrence at
    /// once. Otherwise it postpones that occurrence when it is due, at most once, unless one of its earlier times is
    /// nearer than its next one. Releases that run together append the times of both schedules.
    ///
    /// The timer of a removed schedule stays until it is cancelled, so that a rollback resumes it.
    ///
    /// [`start`](Self::start) fails if `name` is repeated or is not a valid name for a timer, if the aggregate requires
    /// a tenant, or if the first occurrence cannot be built or is not in the future. Later errors and panics are stored
    /// on the timer, and retried every five seconds.
    ///
    /// ```
    /// use chrono::{DateTime, TimeDelta, Utc};
    /// use outbox_runtime::{ServiceBuilder, prelude::*};
    ///
    /// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    /// #[event(type = "job.cleanup_due", version = 1)]
    /// pub struct CleanupDue {
    ///     pub due_at: DateTime<Utc>,
    /// }
    ///
    /// #[aggregate(name = "job", key = String, events(CleanupDue))]
    /// pub struct Job;
    ///
    /// fn add_cleanup(service: ServiceBuilder) -> ServiceBuilder {
    ///     let hourly = |after: DateTime<Utc>| Some(after + TimeDelta::hours(1));
    ///     service.recurring(Recurring {
    ///         aggregate: Job,
    ///         name: "cleanup",
    ///         schedule: hourly,
    ///         missed: Missed::Last,
    ///         event: |due_at| CleanupDue { due_at },
    ///     })
    /// }
    /// # fn main() {}
    /// ```
    #[doc(alias("cron", "periodic", "scheduled job"))]
    pub fn recurring<A, E, S, F>(mut self, recurring: Recurring<'_, A, E, S, F>) -> Self
    where
        A: Append<Key = String>,
        E: EventOf<A>,
        S: Fn(DateTime<Utc>) -> Option<DateTime<Utc>> + Send + Sync + 'static,
        F: Fn(DateTime<Utc>) -> E + Send + Sync + 'static,
    {
        let Recurring { name, schedule, missed, event, .. } = recurring;
        if self.components.recurring.iter().any(|other| other.name() == name) {
            self.refuse(format!("recurring event `{name}` is declared twice; give each its own name"));
        }
        let schedule = Schedule::new(missed, Box::new(schedule));
        let db = self.database("recurring");
        self.components.recurring.push(Declaration::new::<A, E>(db, name, schedule, event));
        self
    }

    /// Adds a relay with its own database and publisher. A service needs at most one per outbox.
    pub fn add_relay(mut self, relay: RelayBuilder) -> Self {
        self.components.add_relay(relay);
        self
    }

    /// Adds a consumer, projection or index with its own database and source.
    ///
    /// [`start`](Self::start) fails if its name is repeated, because consumers with one name and one database would
    /// discard each other's events as duplicates. Use separate services to run one consumer on several databases.
    pub fn add_consumer<S: Source + 'static>(mut self, consumer: impl Into<ConsumerBuilder>, source: S) -> Self {
        self.consumers.push((consumer.into(), Some(Box::new(source))));
        self
    }

    /// Fires the timers of the outbox in `db`. Relays and services do that for their own database, so this is only
    /// needed with Debezium. Any number of processes can fire the timers of one outbox.
    pub fn add_timers(mut self, db: DatabaseConnection) -> Self {
        #[cfg(feature = "testing")]
        self.components.duties.push(Ok((db.clone(), Duty::Debezium)));
        self.components.add_timers(db);
        self
    }

    /// [Verifies](crate::admin::verify) each consumer and projection once per `interval`. Off by default.
    ///
    /// A consumer is compared with its [logs](ConsumerBuilder::outbox), including that of the database transport, or else
    /// with the outbox in the service's database. [`start`](Self::start) fails if it has none, or `interval` is zero.
    ///
    /// One replica runs each verification, within about a minute of its due time. The result is stored for
    /// `outbox doctor`, the dashboard and the metrics; nothing is repaired. Errors are logged. A verification that
    /// fails, or that a shutdown cancels, is repeated after `interval`.
    pub fn verify_every(mut self, interval: Duration) -> Self {
        self.components.verify_interval = Some(interval);
        self
    }

    /// Adds a [`Notifier`] for the outbox in `db`. It starts first and stops last, so that it covers the commits of
    /// all handlers.
    #[cfg(feature = "postgres")]
    pub fn add_notifier(mut self, db: DatabaseConnection) -> Self {
        self.components.helpers.push(Box::pin(async move {
            let notifier = Notifier::start(&db);
            let stop: Stop = Box::pin(async move {
                notifier.stop().await;
                Ok(())
            });
            Ok::<_, ServiceError>(stop)
        }));
        self
    }

    /// Spawns the components on the current Tokio runtime and waits until all have passed their startup checks.
    ///
    /// It does not wait for brokers. Until every source has [connected](crate::transport::Source::connect), the relays
    /// do not publish, because a new subscription could miss those events.
    ///
    /// A consumer retries those checks while its database is unavailable. Dropping the future aborts all components.
    ///
    /// # Errors
    ///
    /// Returns the first failure of a component, once the others have stopped.
    pub async fn start(self) -> Result<Service, ServiceError> {
        self.start_boxed().await
    }

    fn start_boxed(self) -> BoxFuture<'static, Result<Service, ServiceError>> {
        Box::pin(async move {
            let components = self.into_components().await?;
            let (status, supervisor) = components.start().await?;
            Ok(Service { status, supervisor })
        })
    }

    /// Returns the consumers and projections, in the order in which they were added.
    #[cfg(feature = "testing")]
    pub(crate) fn consumers(&self) -> impl Iterator<Item = &ConsumerBuilder> {
        self.consumers.iter().map(|(consumer, _)| consumer)
    }

    /// Returns a future that checks the configuration like [`start`](Self::start), but starts nothing.
    #[cfg(feature = "testing")]
    pub(crate) fn into_blueprint(self) -> BoxFuture<'static, Result<Blueprint, ServiceError>> {
        Box::pin(async move {
            let components = self.into_components().await?;
            components.into_blueprint().await
        })
    }

    /// Creates the publisher and the sources. Drops the transport, because a `LocalBus` must close with its relay.
    async fn into_components(mut self) -> Result<Components, ServiceError> {
        if let Some(error) = self.components.error.take() {
            return Err(error);
        }
        if self.omits_relay && self.beside_feed.is_some() {
            let problem = "`publish_to` needs the relay that `without_relay` omits; remove one of these calls";
            return Err(ServiceError::InvalidConfig(problem.into()));
        }
        let db = self.components.outbox.clone();
        if let Some(db) = &db
            && !linked_types().is_empty()
            && Box::pin(find_outbox(db)).await?
        {
            Box::pin(local_types::declare_if_permitted(db)).await?;
        }
        let default_feed = db.clone().filter(|_| self.transport.is_none());
        let transport =
            self.transport.take().unwrap_or_else(|| Box::new(DatabaseBus::new(db.clone().unwrap_or_default())));
        match db {
            Some(db) if self.omits_relay => {
                self.components.add_retention(db.clone(), self.retention.clone())?;
                if !self.omits_timers && Box::pin(find_outbox(&db)).await? {
                    Box::pin(check_timer_access(&db)).await?;
                    self.components.add_timers(db);
                }
            }
            Some(db) => self.add_publishing(db, transport.publisher().map_err(ServiceError::Transport)?)?,
            None => {}
        }
        for (consumer, source) in self.consumers {
            self.components.reserve_names(&consumer)?;
            // A relay of this service may yet allow the feed beside its broker.
            if let Some(db) = default_feed.as_ref().filter(|_| source.is_none() && self.components.relays.is_empty()) {
                let name = consumer.first_name().to_owned();
                Box::pin(check_default_transport(db, &name)).await?;
            }
            let source = source.map_or_else(|| transport.source(consumer.first_name()), Ok);
            self.components.add_consumer(consumer, source.map_err(ServiceError::Transport)?);
        }
        self.components.check_retention().await?;
        Ok(self.components)
    }

    /// Adds the component that publishes the outbox in `db`, given the publisher of the service's transport.
    fn add_publishing(&mut self, db: DatabaseConnection, publisher: BoxPublisher) -> Result<(), ServiceError> {
        let relay = match (publisher.destination().is_database(), self.beside_feed.take()) {
            (false, None) => self.take_relay().with_broker(publisher),
            (false, Some(_)) => return Err(ServiceError::InvalidConfig(SECOND_BROKER.into())),
            (true, Some(broker)) => {
                self.take_relay().with_broker(broker.map_err(ServiceError::Transport)?).beside_feed()
            }
            (true, None) if self.relay.is_some() => {
                let problem = "the database transport has no relay; select a broker with `transport` or `publish_to`, \
                               or remove `.relay(..)` and set the retention on the service";
                return Err(ServiceError::InvalidConfig(problem.into()));
            }
            (true, None) => {
                #[cfg(feature = "testing")]
                self.components.duties.push(Ok((db.clone(), Duty::Feed)));
                self.components.helpers.push(Box::pin(start_feed(db.clone())));
                if !self.omits_timers {
                    self.components.add_timers(db.clone());
                }
                return self.components.add_retention(db, self.retention.clone());
            }
        };
        if self.omits_timers {
            let problem = "a relay always fires timers; remove `without_timers`, or also call `without_relay`";
            return Err(ServiceError::InvalidConfig(problem.into()));
        }
        self.components.add_relay(relay);
        // `ServiceStatus::relay` returns the first one.
        self.components.relays.rotate_right(1);
        Ok(())
    }
}

/// Completes when a running component has stopped.
type Stop = BoxFuture<'static, Result<(), ServiceError>>;

/// Runs the startup checks of the database transport. Its sources publish the events, so there is no task to stop.
async fn start_feed(db: DatabaseConnection) -> Result<Stop, ServiceError> {
    check_feed(&db).await?;
    Ok(Box::pin(std::future::ready(Ok(()))))
}

async fn check_feed(db: &DatabaseConnection) -> Result<(), ServiceError> {
    check_emitted_events()?;
    check_outbox(db).await?;
    Ok(feed_writer::check_settings(db).await?)
}

/// Refuses a service that has lost its `transport` call. Its consumer would otherwise fail just after the start.
async fn check_default_transport(db: &DatabaseConnection, consumer: &str) -> Result<(), ServiceError> {
    // The consumer repeats these queries when it subscribes, and reports or retries their errors.
    if let Ok(None) = subscriptions::find(db, consumer).await
        && let Ok(Some(problem)) = subscriptions::find_broker(db).await
    {
        return Err(ServiceError::InvalidConfig(format!(
            "`{consumer}` cannot read the database transport: {problem}, or select the broker with `transport`"
        )));
    }
    Ok(())
}

async fn is_same_outbox(left: &DatabaseConnection, right: &DatabaseConnection) -> Result<bool, StoreError> {
    Ok(database::is_same(left, right).await? && producer::id(left).await? == producer::id(right).await?)
}

/// Returns whether `db` has an outbox. Waits during an outage, like the consumers of a service that has only an inbox.
async fn find_outbox(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let mut delays = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
    loop {
        match has_outbox(db).await {
            Err(error) if !error.is_closed() && error.database_error().is_some_and(is_outage) => {
                let error = chain(&error);
                tracing::warn!(error, "cannot check whether the database has an outbox; retrying");
                tokio::time::sleep(delays.next()).await;
            }
            result => return result,
        }
    }
}

/// Refuses a role that may only consume, whose timer task would fail at every poll.
async fn check_timer_access(db: &DatabaseConnection) -> Result<(), ServiceError> {
    if StoreError::unless_denied(firing::next_due(db).await)?.is_none() {
        let problem = "the database role cannot fire timers; grant it a relay's privileges, or call `without_timers`";
        return Err(ServiceError::InvalidConfig(problem.into()));
    }
    Ok(())
}

async fn start_timers(db: DatabaseConnection) -> Result<Stop, ServiceError> {
    check_outbox(&db).await?;
    let schemas = pin_schemas(&db).await?;
    let stop_timers = timers::spawn(db.clone(), CancellationToken::new(), move || {
        let db = db.clone();
        Box::pin(async move { firing::next_due(&db).await })
    });
    Ok(Box::pin(async move {
        stop_timers.await;
        drop(schemas);
        Ok(())
    }))
}

pub(crate) async fn start_runner(declaration: Declaration) -> Result<Runner, ServiceError> {
    Box::pin(Runner::start(declaration)).await.map_err(|error| match error {
        StartError::Invalid(problem) => ServiceError::InvalidConfig(problem),
        StartError::Store(error) => error.into(),
    })
}

async fn start_recurring(declaration: Declaration, started: CancellationToken) -> Result<Stop, ServiceError> {
    let schemas = pin_schemas(declaration.db()).await?;
    let stop_task = start_runner(declaration).await?.spawn(started);
    Ok(Box::pin(async move {
        stop_task.await;
        drop(schemas);
        Ok(())
    }))
}

/// The task ends before the consumers stop, so that a shutdown does not make a result unknown.
async fn start_verification(
    mut targets: Vec<Target>,
    outbox: Option<DatabaseConnection>,
    interval: Duration,
    shutdown: CancellationToken,
) -> Result<Stop, ServiceError> {
    prepare_verification(&mut targets, outbox.as_ref(), interval).await?;
    let task = spawn(periodic::run(targets, interval, shutdown));
    Ok(Box::pin(async move { task.await.map_err(ServiceError::Ended) }))
}

/// Checks the interval, and gives each target a log.
async fn prepare_verification(
    targets: &mut [Target],
    outbox: Option<&DatabaseConnection>,
    interval: Duration,
) -> Result<(), ServiceError> {
    if interval.is_zero() {
        return Err(ServiceError::InvalidConfig("the interval of `verify_every` must be greater than zero".into()));
    }
    for Target { consumer, logs, .. } in targets {
        if let (true, Some(db)) = (logs.is_empty(), outbox) {
            match check_outbox(db).await {
                Ok(_) => logs.push(db.clone()),
                Err(StoreError::NotMigrated) => {}
                Err(error) => return Err(error.into()),
            }
        }
        if logs.is_empty() {
            let problem = format!("`verify_every` has no outbox for consumer `{consumer}`; add one with `.outbox(db)`");
            return Err(ServiceError::InvalidConfig(problem));
        }
    }
    Ok(())
}

/// The work of a service on an outbox.
#[cfg(feature = "testing")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Duty {
    /// Includes firing the timers.
    Relay,
    /// Stores the setting that allows a relay beside the feed.
    Fanout,
    Feed,
    Timers,
    /// Expects Debezium to publish the events, unless the outbox uses the feed.
    Debezium,
}

/// The components of a service without their transports, for a test that runs them itself.
#[cfg(feature = "testing")]
pub(crate) struct Blueprint {
    /// The service's own database, which may have no outbox.
    pub(crate) db: Option<DatabaseConnection>,
    pub(crate) duties: Vec<(DatabaseConnection, Duty)>,
    pub(crate) recurring: Vec<Declaration>,
    /// Each consumer, and the database whose feed it reads.
    pub(crate) consumers: Vec<(ConsumerBuilder, Option<DatabaseConnection>)>,
}

struct AddedConsumer {
    builder: ConsumerBuilder,
    feed: Option<DatabaseConnection>,
    source: BoxSource<'static>,
}

/// The components of a service before it starts.
#[derive(Default)]
struct Components {
    relays: Vec<BoxFuture<'static, Result<Relay, RelayError>>>,
    /// The databases of the relays without `beside_feed`.
    relayed: Vec<DatabaseConnection>,
    /// The logs to which the service or one of its relays applies a finite retention.
    expiring: Vec<DatabaseConnection>,
    inbox_retention: Option<Duration>,
    consumers: Vec<AddedConsumer>,
    recurring: Vec<Declaration>,
    #[cfg(feature = "testing")]
    duties: Vec<Result<(DatabaseConnection, Duty), RelayError>>,
    /// The current and first names of the consumers.
    names: HashSet<String>,
    /// Notifiers, timer tasks and cleanup, which cannot fail once they have started.
    helpers: Vec<BoxFuture<'static, Result<Stop, ServiceError>>>,
    /// The first mistake in the builder's calls.
    error: Option<ServiceError>,
    /// Cancelled once every source has connected, which lets the relays publish.
    connected: CancellationToken,
    /// Cancelled once every source of the database transport has connected, which lets them publish events.
    feed_connected: CancellationToken,
    verify_interval: Option<Duration>,
    verify_targets: Vec<Target>,
    /// The service's database, against which consumers without a log are verified.
    outbox: Option<DatabaseConnection>,
}

impl Components {
    fn add_relay(&mut self, mut relay: RelayBuilder) {
        if relay.retention_mut().is_finite() {
            self.expiring.push(relay.database().clone());
        }
        #[cfg(feature = "testing")]
        self.duties.push(relay.validate().map(|()| (relay.database().clone(), Duty::Relay)));
        #[cfg(feature = "testing")]
        self.duties.extend(relay.is_beside_feed().then(|| Ok((relay.database().clone(), Duty::Fanout))));
        if !relay.is_beside_feed() {
            self.relayed.push(relay.database().clone());
        }
        self.relays.push(relay.start_after(Some(self.connected.clone())));
    }

    fn add_timers(&mut self, db: DatabaseConnection) {
        #[cfg(feature = "testing")]
        self.duties.push(Ok((db.clone(), Duty::Timers)));
        self.helpers.push(Box::pin(start_timers(db)));
    }

    /// Refuses a relay and a subscription that exclude each other. The relay starts last, so neither would notice.
    fn check_routes(&self) -> BoxFuture<'static, Result<(), ServiceError>> {
        let relayed = self.relayed.clone();
        let feeds: Vec<_> = self.consumers.iter().filter_map(|consumer| consumer.feed.clone()).collect();
        Box::pin(async move {
            for db in &relayed {
                for feed in &feeds {
                    if is_same_outbox(db, feed).await? && !feed_state(db).await?.has_fanout {
                        let problem = "a consumer of this service reads the database transport";
                        return Err(RelayError::OtherTransport(problem.into()).into());
                    }
                }
            }
            Ok(())
        })
    }

    /// Refuses a retention that would delete the events which a projection needs for its rebuilds.
    fn check_retention(&self) -> BoxFuture<'static, Result<(), ServiceError>> {
        let expiring = self.expiring.clone();
        let mut needed = Vec::new();
        for consumer in self.consumers.iter().filter(|consumer| consumer.builder.keeps_log()) {
            let (_, _, mut logs) = consumer.builder.verification_target();
            logs.extend(consumer.feed.clone());
            needed.extend(logs.into_iter().map(|log| (consumer.builder.name().to_owned(), log)));
        }
        Box::pin(async move {
            for db in &expiring {
                for (name, log) in &needed {
                    // The outage of another log must not prevent the start. An unusable `db` fails a later check.
                    if is_same_outbox(db, log).await.unwrap_or(false) {
                        return Err(ServiceError::InvalidConfig(format!(
                            "the retention would delete events that a rebuild of projection `{name}` needs; \
                             replace `retention` with `inbox_retention` on the service to keep the log, or call \
                             `allow_log_expiry` on the projection, which gives up rebuilds"
                        )));
                    }
                }
            }
            Ok(())
        })
    }

    fn add_retention(&mut self, db: DatabaseConnection, retention: LogRetention) -> Result<(), ServiceError> {
        retention.validate().map_err(ServiceError::InvalidConfig)?;
        let Some(policy) = retention.policy else { return Ok(()) };
        if retention.is_finite() {
            self.expiring.push(db.clone());
        }
        let connected = self.connected.clone();
        self.helpers.push(Box::pin(async move {
            check_outbox(&db).await?;
            let schemas = pin_schemas(&db).await?;
            let stop_task = retention.start(db, policy, connected).await?;
            let stop: Stop = Box::pin(async move {
                stop_task.await;
                drop(schemas);
                Ok(())
            });
            Ok::<_, ServiceError>(stop)
        }));
        Ok(())
    }

    fn reserve_names(&mut self, consumer: &ConsumerBuilder) -> Result<(), ServiceError> {
        let name = consumer.first_name();
        if !self.names.insert(name.to_owned())
            || (consumer.name() != name && !self.names.insert(consumer.name().to_owned()))
        {
            return Err(ServiceError::Consumer { name: name.to_owned(), source: ConsumerError::repeated_name(name) });
        }
        Ok(())
    }

    fn add_consumer(&mut self, consumer: ConsumerBuilder, source: BoxSource<'static>) {
        let (db, name, mut logs) = consumer.verification_target();
        // The feed may be in another database than the service's.
        logs.extend(source.database());
        self.verify_targets.push(Target { db, consumer: name, logs });
        let builder =
            consumer.inherit_retention(self.inbox_retention).publish_to_feed_after(self.feed_connected.clone());
        self.consumers.push(AddedConsumer { builder, feed: source.database(), source });
    }

    #[cfg(feature = "testing")]
    async fn into_blueprint(mut self) -> Result<Blueprint, ServiceError> {
        self.check_routes().await?;
        if let Some(interval) = self.verify_interval {
            Box::pin(prepare_verification(&mut self.verify_targets, self.outbox.as_ref(), interval)).await?;
        }
        let duties = self.duties.into_iter().collect::<Result<Vec<_>, _>>()?;
        for (db, duty) in &duties {
            if matches!(duty, Duty::Feed | Duty::Fanout) {
                Box::pin(check_feed(db)).await?;
            } else {
                Box::pin(check_outbox(db)).await?;
            }
        }
        let consumers = self.consumers.into_iter().map(|consumer| (consumer.builder, consumer.feed)).collect();
        Ok(Blueprint { db: self.outbox, duties, recurring: self.recurring, consumers })
    }

    async fn start(self) -> Result<(ServiceStatus, SupervisorTask), ServiceError> {
        self.check_routes().await?;
        if self.consumers.is_empty() {
            self.connected.cancel();
        }
        let mut supervisor = Supervisor::default();
        if let Some(interval) = self.verify_interval {
            let shutdown = supervisor.shutdown.clone();
            let stop = Box::pin(start_verification(self.verify_targets, self.outbox, interval, shutdown)).await?;
            supervisor.helpers.push(stop);
        }
        for start in self.helpers {
            let stop = start.await?;
            supervisor.helpers.push(stop);
        }
        let consumers_started = CancellationToken::new();
        for declaration in self.recurring {
            let stop = Box::pin(start_recurring(declaration, consumers_started.clone())).await?;
            supervisor.helpers.push(stop);
        }
        let mut relays = Vec::new();
        for start in self.relays {
            let started = spawn(start).await;
            match started.map_err(RelayError::Ended).flatten() {
                Ok(relay) => {
                    relays.push(relay.status());
                    supervisor.add_relay(relay);
                }
                Err(error) => {
                    supervisor.stop(Vec::new()).await;
                    return Err(error.into());
                }
            }
        }
        for consumer in self.consumers {
            let (control, task) = consumer.builder.into_task(consumer.source);
            supervisor.feed_readers.extend(consumer.feed.map(|_| control.clone()));
            supervisor.add_consumer(control, task);
        }
        let shutdown = supervisor.shutdown.clone();
        let consumers = supervisor.controls.clone();
        let ended = CancellationToken::new();
        let mut supervisor = spawn(supervisor.run(self.connected, self.feed_connected, ended.clone().drop_guard()));
        let status = ServiceStatus { relays: relays.into(), consumers: consumers.clone().into(), shutdown, ended };
        for mut consumer in consumers {
            let is_running = consumer.wait_for_startup().await;
            // A consumer that has already connected and failed does not end the service.
            if !is_running && !consumer.has_subscribed() {
                return Err(failure(&mut supervisor).await);
            }
        }
        consumers_started.cancel();
        Ok((status, supervisor))
    }
}

/// Reports the combined health of a [`Service`] and the status of its components. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ServiceStatus {
    relays: Arc<[watch::Receiver<RelayStatus>]>,
    consumers: Arc<[ConsumerControl]>,
    shutdown: CancellationToken,
    ended: CancellationToken,
}

impl ServiceStatus {
    /// Subscribes to the status of the service's relay, or else of the first added one. Returns `None` without a relay.
    pub fn relay(&self) -> Option<watch::Receiver<RelayStatus>> {
        self.relays.first().cloned()
    }

    /// Subscribes to the status of the consumer or projection named `name`. Returns `None` if there is none.
    pub fn consumer(&self, name: &str) -> Option<watch::Receiver<ConsumerStatus>> {
        self.consumers.iter().find(|control| control.name() == name).map(ConsumerControl::status)
    }

    /// Returns the current health, without I/O.
    ///
    /// The service is live until it has ended, and ready for traffic until its shutdown starts. The reason names each
    /// component that cannot process events, even while the service is ready: such a problem usually affects every
    /// replica, so it needs an alert instead of a failed probe.
    pub fn health(&self) -> Health {
        let relays = self.relays.iter().map(|status| ("relay".to_owned(), status.borrow().health()));
        let consumers =
            self.consumers.iter().map(|control| (format!("consumer `{}`", control.name()), control.health()));
        let mut reasons = Vec::new();
        for (component, health) in relays.chain(consumers) {
            reasons.extend(health.reason.map(|reason| format!("{component}: {reason}")));
        }
        let live = !self.ended.is_cancelled();
        let ready = live && !self.shutdown.is_cancelled();
        if reasons.is_empty() && !ready {
            reasons.push("the service is shutting down".to_owned());
        }
        Health { live, ready, reason: (!reasons.is_empty()).then(|| reasons.join("; ")) }
    }
}

/// Owns the running components. Dropping it aborts them.
#[derive(Default)]
struct Supervisor {
    shutdown: CancellationToken,
    relays: FuturesUnordered<Stop>,
    consumers: FuturesUnordered<Stop>,
    /// Polling these futures starts the shutdown of their notifiers, timer tasks and cleanup.
    helpers: FuturesUnordered<Stop>,
    controls: Vec<ConsumerControl>,
    /// The consumers on the database transport, which never wait for a broker.
    feed_readers: Vec<ConsumerControl>,
}

impl Supervisor {
    fn add_relay(&mut self, relay: Relay) {
        let shutdown = self.shutdown.clone();
        let mut status = relay.status();
        self.relays.push(Box::pin(async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                _ = status.wait_for(|status| !status.running) => {}
            }
            // A relay only ends by itself after an error, which `stop` may take several seconds to return.
            shutdown.cancel();
            relay.stop().await.map_err(ServiceError::Relay)
        }));
    }

    fn add_consumer(&mut self, control: ConsumerControl, task: ConsumerTask) {
        let name = control.name().to_owned();
        let shutdown = self.shutdown.clone();
        let task = spawn(task);
        self.controls.push(control.clone());
        self.consumers.push(Box::pin(async move {
            let source = match task.await {
                Ok(Ok(())) if shutdown.is_cancelled() => return Ok(()),
                Ok(Ok(())) => ConsumerError::SourceClosed,
                Ok(Err(error)) => error,
                Err(error) => ConsumerError::Ended(error),
            };
            // Without the subscription, the relays could only wait forever or publish events that the consumer misses.
            if !control.has_subscribed() || matches!(source, ConsumerError::Closed(_)) {
                shutdown.cancel();
            } else if !shutdown.is_cancelled() {
                let consumer = name.as_str();
                let error = chain(&source);
                tracing::error!(consumer, error, "service continues without a failed consumer until it is restarted");
            }
            Err(ServiceError::Consumer { name, source })
        }));
    }

    async fn run(
        mut self,
        connected: CancellationToken,
        feed_connected: CancellationToken,
        _ended: DropGuard,
    ) -> Result<(), ServiceError> {
        let groups = [(self.feed_readers.clone(), feed_connected), (self.controls.clone(), connected)];
        let mut release_relays = Box::pin(async move {
            for (controls, token) in groups {
                for mut control in controls {
                    control.wait_for_source().await;
                }
                token.cancel();
            }
            std::future::pending::<()>().await;
        });
        let mut failures = Vec::new();
        while !self.shutdown.is_cancelled() {
            let failure = tokio::select! {
                () = &mut release_relays => None,
                Some(result) = self.relays.next() => result.err(),
                Some(result) = self.consumers.next() => result.err(),
                () = self.shutdown.cancelled() => None,
            };
            failures.extend(failure);
        }
        self.stop(failures).await.map_or(Ok(()), Err)
    }

    /// Stops the remaining components. Returns the failure of a relay, or else the first one.
    async fn stop(mut self, mut failures: Vec<ServiceError>) -> Option<ServiceError> {
        self.shutdown.cancel();
        // A publish to a `LocalBus` completes only while its consumers are running.
        while let Some(result) = self.relays.next().await {
            failures.extend(result.err());
        }
        self.controls.iter().for_each(ConsumerControl::stop);
        while let Some(result) = self.consumers.next().await {
            failures.extend(result.err());
        }
        while let Some(result) = self.helpers.next().await {
            failures.extend(result.err());
        }
        for failure in &failures {
            let error = chain(failure);
            tracing::error!(error, "service stopped with an error");
        }
        // A failed relay drops its `LocalBus`, so a closed source may only be a consequence.
        failures.into_iter().min_by_key(|failure| !matches!(failure, ServiceError::Relay(_)))
    }
}

type SupervisorTask = AbortOnDropHandle<Result<(), ServiceError>>;

/// Waits until a failure has ended the service. Cancel safe.
async fn failure(supervisor: &mut SupervisorTask) -> ServiceError {
    match supervisor.await {
        Ok(Err(error)) => error,
        Err(error) => ServiceError::Ended(error),
        // Only follows `Service::stop`, which consumes the handle.
        Ok(Ok(())) => std::future::pending().await,
    }
}

fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(tokio::spawn(future))
}
