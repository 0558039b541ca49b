//! Configures, starts and stops a consumer.

use std::{fmt, future::pending, sync::Arc, time::Duration};

use sea_orm::DatabaseConnection;
use serde_json::Value;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use super::{
    config::{Config, MAX_BATCH_SIZE, MAX_CONCURRENCY, OlderVersions, OrderPolicy, UnknownTypes},
    control::{ConsumerControl, ConsumerTask},
    delivery::Delivery,
    effects::Effects,
    error::{ConsumerError, HandlerError},
    handler::{BatchHandler, Handled, Handler, Handlers, Next},
    instance::Instance,
    memory::MemoryBudget,
    processor::Processor,
    rebuild::ReplayConsumer,
    runner,
    saga::SagaRunner,
    settings::ConsumerSettings,
    status::{ConsumerStatus, StatusReporter},
};
use crate::{
    backoff::RetryPolicy,
    db::PoolShare,
    event::{BoxError, EventContext, EventSet, ExternalFrom, ExternalFromJson, Upcaster},
    retention::CleanupConfig,
    saga::Saga,
    settings::apply_settings,
    store::inbox::{Inbox, RetryOrder},
    telemetry::chain,
    transport::{Source, StartFrom},
};

/// A handle to a background task that applies events to a database, exactly once and in order per aggregate.
///
/// Handlers run in the transaction that records the event as processed, and must make all their writes through it.
/// Duplicates do not reach a handler. If a handler fails or panics, its changes are rolled back and the event is
/// *parked*: stored, acknowledged and retried later. A parked event blocks only the later events of its own aggregate.
///
/// Call [`stop`](Self::stop) for a graceful shutdown. Dropping the handle aborts the task. That loses no events,
/// because unacknowledged ones are redelivered.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::{Consumer, RetryPolicy, prelude::*};
/// use sea_orm::{ConnectionTrait as _, sea_query::Query};
///
/// #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// #[event(type = "order.paid", version = 1)]
/// struct OrderPaid {
///     cents: i64,
/// }
/// #[derive(Debug, EventSet)]
/// enum OrderEvent {
///     Paid(OrderPaid),
/// }
///
/// async fn bill(event: OrderEvent, delivery: Delivery, tx: &Tx) -> Result<(), outbox_runtime::HandlerError> {
///     let OrderEvent::Paid(paid) = event;
///     let bill = [delivery.aggregate_id().into(), paid.cents.into()];
///     tx.execute(Query::insert().into_table("bills").columns(["order_id", "cents"]).values(bill)?).await?;
///     Ok(())
/// }
///
/// async fn start(db: sea_orm::DatabaseConnection, bus: DatabaseBus) -> Result<(), Box<dyn std::error::Error>> {
///     let consumer = Consumer::builder(db, "billing")
///         .retries(RetryPolicy::default().max_attempts(5))
///         .handler_timeout(Duration::from_secs(10))
///         .on(bill)
///         .start(bus.source())
///         .await?;
///     consumer.status().wait_for(|status| status.applied >= 10).await?;
///     consumer.stop().await?;
///     Ok(())
/// }
/// ```
///
/// # Multiple instances
///
/// Instances with the same name can run concurrently, in one process or several. Their [`Source`]s must deliver the
/// events of an aggregate to one instance at a time.
///
/// # Idle transactions
///
/// An aggregate is locked while its handler runs, so a frozen instance could block it for hours. On PostgreSQL, the
/// consumer therefore sets `idle_in_transaction_session_timeout` to twice the
/// [`handler_timeout`](ConsumerBuilder::handler_timeout) and at least one minute, unless the connection already has a
/// limit. Set `idle_transaction_timeout` on MariaDB, or `wait_timeout` on MySQL, for the same protection. Exceeding the
/// limit counts as a failed attempt after at most three occurrences.
#[derive(Debug)]
#[must_use = "dropping a consumer aborts it: keep the handle and call `run_until` or `stop`"]
#[doc(alias("inbox", "subscriber", "idempotent consumer", "event processor"))]
pub struct Consumer {
    control: ConsumerControl,
    /// `None` once the task's result has been returned.
    task: Option<AbortOnDropHandle<Result<(), ConsumerError>>>,
}

impl Consumer {
    /// Returns a builder for a consumer without handlers.
    ///
    /// The name identifies the consumer's inbox in `db` and its group in the broker. It must be unique among the
    /// consumers of a broker and must not change. Under a new name, redelivered events would be applied again.
    pub fn builder(db: DatabaseConnection, name: impl Into<String>) -> ConsumerBuilder {
        let name: Arc<str> = name.into().into();
        let status = StatusReporter::new(Arc::clone(&name));
        ConsumerBuilder { db, name, config: Config::default(), status, handlers: Handlers::default() }
    }

    /// Subscribes to the consumer's status. The receiver keeps the last value after the consumer ends.
    pub fn status(&self) -> watch::Receiver<ConsumerStatus> {
        self.control.status()
    }

    /// Awaits `shutdown`, [stops](Self::stop) the consumer and returns the output of `shutdown`. Dropping the future
    /// aborts the consumer.
    ///
    /// # Errors
    ///
    /// Fails like [`stop`](Self::stop), or with [`ConsumerError::SourceClosed`]. If the consumer ends first, `shutdown`
    /// is dropped.
    #[doc(alias("graceful shutdown", "with_graceful_shutdown"))]
    pub async fn run_until<F: IntoFuture>(mut self, shutdown: F) -> Result<F::Output, ConsumerError> {
        let output = tokio::select! {
            output = shutdown.into_future() => output,
            result = self.join() => return Err(result.err().unwrap_or(ConsumerError::SourceClosed)),
        };
        self.stop().await?;
        Ok(output)
    }

    /// Shuts down gracefully. Dropping the future aborts the consumer.
    ///
    /// Running transactions have until the [`shutdown_timeout`](ConsumerBuilder::shutdown_timeout) to finish.
    /// Deliveries that are queued or waiting for a retry are left unacknowledged.
    ///
    /// # Errors
    ///
    /// Returns an error if the task panicked, the pool was closed or the source failed permanently, for example because
    /// its group belongs to another consumer.
    #[doc(alias = "shutdown")]
    pub async fn stop(mut self) -> Result<(), ConsumerError> {
        self.control.stop();
        self.join().await
    }

    /// Waits until the task has ended. Cancel safe.
    async fn join(&mut self) -> Result<(), ConsumerError> {
        let Some(task) = &mut self.task else { return Ok(()) };
        let result = task.await;
        self.task = None;
        result.map_err(ConsumerError::Ended)?
    }
}

/// Configures and starts a [`Consumer`].
#[must_use = "a consumer runs after `start(source).await`"]
pub struct ConsumerBuilder {
    db: DatabaseConnection,
    name: Arc<str>,
    config: Config,
    status: StatusReporter,
    handlers: Handlers,
}

impl ConsumerBuilder {
    /// Returns the name passed to [`Consumer::builder`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Sets the options that are present in `settings`, as if by calling their methods here. Other options keep their
    /// values. Limits are checked at startup, as usual.
    pub fn settings(mut self, settings: ConsumerSettings) -> Self {
        apply_settings!(
            self,
            settings,
            [
                order,
                gap_alert_after,
                unknown_types,
                older_versions,
                upgrade_retry_interval,
                concurrency,
                rate_limit,
                handler_timeout,
                shutdown_timeout,
                max_buffer_bytes,
                batch_size,
                start_from,
                join_mid_stream,
                accept_foreign_events,
                accept_producers,
                redelivery_window,
                inbox_retention
            ]
        );
        if let Some(retries) = settings.retries {
            self.config.retries = retries.apply_to(self.config.retries);
        }
        if let Some(cleanup) = settings.cleanup_config {
            self.config.retention.cleanup = cleanup.apply_to(self.config.retention.cleanup);
        }
        self
    }

    /// Sets how a failed event is retried before it is quarantined. Defaults to 8 attempts, with delays from 1 second
    /// to 5 minutes.
    pub fn retries(mut self, retries: RetryPolicy) -> Self {
        self.config.retries = retries;
        self
    }

    /// Sets how long an event may be missing before the gap is logged as an error and counted in
    /// [`ConsumerStatus::overdue_gaps`]. Later events stay parked after that. Defaults to 1 minute.
    pub fn gap_alert_after(mut self, delay: Duration) -> Self {
        self.config.gap_alert_after = delay;
        self
    }

    /// Sets the policy for event types that no handler accepts. Defaults to [`UnknownTypes::Skip`].
    pub fn unknown_types(mut self, policy: UnknownTypes) -> Self {
        self.config.unknown_types = policy;
        self
    }

    /// Sets the policy for events that are older than `#[event(since = …)]` allows. Defaults to
    /// [`OlderVersions::Quarantine`].
    pub fn older_versions(mut self, policy: OlderVersions) -> Self {
        self.config.older_versions = policy;
        self
    }

    /// Supplies a step that an event marks as `external`, for this consumer and its rebuilds only.
    ///
    /// Annotate the closure's first parameter with the older struct, such as `OrderPlacedV1`. The closure must be
    /// deterministic, because an event can be decoded several times. If it fails, the event is quarantined.
    ///
    /// The consumer fails at startup with [`ConsumerError::Upcaster`] unless each external step of the events that it
    /// handles has exactly one closure or [`#[upcaster]`](macro@crate::upcaster) function.
    pub fn upcaster<Old: 'static, New: ExternalFrom<Old>>(
        mut self,
        upcaster: impl Fn(Old, &EventContext) -> Result<New, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.config.upcasters.push(Upcaster::typed(upcaster));
        self
    }

    /// Supplies a step like [`upcaster`](Self::upcaster), for a version `FROM` of `E` that has no struct, as in
    /// `json_upcaster::<OrderPlaced, 1>(|json, context| …)`.
    pub fn json_upcaster<E: ExternalFromJson<FROM>, const FROM: u16>(
        mut self,
        upcaster: impl Fn(Value, &EventContext) -> Result<Value, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.config.upcasters.push(Upcaster::json::<E, FROM, _>(upcaster));
        self
    }

    /// Sets how often to retry an event that was parked because it needs a newer consumer. Defaults to 1 minute.
    ///
    /// Every instance also retries such events at startup. These retries do not count as attempts.
    pub fn upgrade_retry_interval(mut self, interval: Duration) -> Self {
        self.config.upgrade_retry_interval = interval;
        self
    }

    /// Sets the maximum number of deliveries or batches processed concurrently. Events of one aggregate run
    /// sequentially. Defaults to 16 and must not exceed 65,536; 0 is treated as 1.
    ///
    /// Each transaction uses one pooled connection. The consumers that share a pool leave one connection free, and each
    /// has one for itself if the pool is large enough. They also leave up to three for consumers that start later. A
    /// small pool therefore lowers the effective limit: a single consumer uses at most 7 of 10 connections.
    pub fn concurrency(mut self, deliveries: usize) -> Self {
        self.config.concurrency = Some(deliveries.max(1));
        self
    }

    /// Limits how many deliveries and retries **each instance** starts per second. Unlimited by default; 0 is treated
    /// as 1.
    ///
    /// The starts are spaced evenly, and include events that turn out to be duplicates or need no handler. A limit
    /// disables batching. A replay has its own limit instead.
    #[doc(alias = "throttle")]
    pub fn rate_limit(mut self, events_per_second: u32) -> Self {
        self.config.rate_limit = Some(events_per_second.max(1));
        self
    }

    /// Sets how long the handlers of one event may run. Defaults to 30 seconds, must not be zero, and is capped at one
    /// day.
    ///
    /// A handler that exceeds the limit is cancelled at its current `await`, which counts as a failed attempt. The
    /// limit applies separately to a [reconciler](OrderPolicy::reconcile), and to the time that
    /// [`effects`](Self::effects) closures spend outside their steps. Except on SQLite, the connection of a handler
    /// that was cancelled or panicked is closed, because it may still hold a session lock.
    ///
    /// The transaction cannot roll back until its running statement ends. On PostgreSQL, the consumer therefore sets
    /// `statement_timeout` to twice this limit and at least 3 seconds, unless the connection already has one. Other
    /// databases apply only their own limits.
    pub fn handler_timeout(mut self, timeout: Duration) -> Self {
        self.config.handler_timeout = timeout.min(Duration::from_hours(24));
        self
    }

    /// Sets how long the consumer waits for running deliveries after the [shutdown signal](Consumer::stop) or a fatal
    /// error. Defaults to 30 seconds.
    ///
    /// Unfinished deliveries are then rolled back and left unacknowledged, without counting an attempt. This is logged
    /// as a warning and is not an error. An interrupted external call has an unknown outcome.
    pub fn shutdown_timeout(mut self, timeout: Duration) -> Self {
        self.config.shutdown_timeout = timeout;
        self
    }

    /// Sets the estimated memory of queued and running events at which the consumer stops reading its source. Defaults
    /// to 64 MiB.
    ///
    /// The last event read and the parked events being retried can exceed the limit, so events of any size are
    /// processed. One event counts as at most half of the limit. The prefetch buffer of the broker's client is not
    /// included.
    pub fn max_buffer_bytes(mut self, bytes: usize) -> Self {
        self.config.max_buffer_bytes = bytes;
        self
    }

    /// Lets up to this many deliveries share a transaction, so that fast handlers process a backlog sooner. Defaults to
    /// 1, a transaction per event, or to 256 with a [batch handler](Self::on_batch). Clamped to `1..=256`.
    ///
    /// **Batched handlers share a transaction**, including its row locks, deferred constraints, PostgreSQL's `now()`
    /// and `SET LOCAL` settings. See [`batch_key`](Self::batch_key) if a setting depends on the event. On MySQL, a
    /// batch can make another transaction the victim of a deadlock that single events would not cause.
    ///
    /// An idle consumer starts a delivery immediately, so test the handlers with a backlog. While a transaction is
    /// running, deliveries wait up to 20 milliseconds to share the next one. Batches start at 16 deliveries and grow
    /// while they are fast. Slow handlers get small batches, and use the whole [`concurrency`](Self::concurrency).
    ///
    /// If a handler fails, the batch is rolled back and its events run again in separate transactions, without counting
    /// an attempt. The same happens if the handlers take longer in total than half of `deadlock_timeout` on PostgreSQL
    /// (500 milliseconds by default) or 2 seconds on MySQL. After such a timeout or a failed statement, the consumer
    /// logs a warning, closes the connection except on SQLite, and does not batch for 10 seconds.
    ///
    /// Events that are out of order, follow a parked event or have [`effects`](Self::effects) are never batched.
    pub fn batch_size(mut self, deliveries: usize) -> Self {
        self.config.batch_size = Some(deliveries.clamp(1, MAX_BATCH_SIZE));
        self
    }

    /// Lets events share a [batch](Self::batch_size) only if `key` returns the same value for them. `None` gives an
    /// event its own transaction, as does a panic. Without a key, a batch can contain any events. This does not enable
    /// batching.
    ///
    /// This example batches the events of each tenant. Events that were saved outside
    /// [`with_tenant`](crate::aggregate::with_tenant) have no such header, so they are not batched.
    ///
    /// ```
    /// # fn build(db: sea_orm::DatabaseConnection) {
    /// use outbox_runtime::{Consumer, event::TENANT_HEADER};
    ///
    /// let consumer = Consumer::builder(db, "billing")
    ///     .batch_size(64)
    ///     .batch_key(|event| event.headers.get(TENANT_HEADER).cloned());
    /// # drop(consumer);
    /// # }
    /// ```
    pub fn batch_key(mut self, key: impl Fn(&EventContext) -> Option<String> + Send + Sync + 'static) -> Self {
        self.config.batch_key = Some(Arc::new(key));
        self
    }

    /// Sets the policy for events that arrive out of order. Defaults to [`OrderPolicy::Ordered`].
    pub fn order(mut self, order: OrderPolicy) -> Self {
        self.config.order = order;
        self
    }

    /// Sets where a new consumer starts to read. Defaults to [`StartFrom::Beginning`], which runs the handlers **and
    /// their effects** for every event that a broker retains. The database transport delivers earlier events as
    /// history, without effects.
    ///
    /// [`StartFrom::Now`] skips those events, and enables [`join_mid_stream`](Self::join_mid_stream) so that they are
    /// not reported as gaps. It applies only to the first subscription: a restart continues where the consumer stopped.
    /// If a broker loses that subscription, for example because it expired, the consumer resumes at the time of its
    /// first start. This compares the database's clock with the broker's timestamps, so keep the clocks synchronized.
    pub fn start_from(mut self, start: StartFrom) -> Self {
        if start != self.config.start_from {
            self.config.join_mid_stream = start == StartFrom::Now;
        }
        self.config.start_from = start;
        self
    }

    /// Sets whether an aggregate starts at the first event that the consumer receives for it. Defaults to `false`:
    /// sequences start at 1, and any other first event follows a gap.
    ///
    /// Enable this for a consumer that subscribes to an existing stream and does not need its history. The consumer
    /// then **cannot detect that an aggregate's first events are late or lost**, for example after its database is
    /// restored. If a replay delivers them later, they are [omitted](ConsumerStatus::omitted). If the relay does, they
    /// are sequence conflicts, except with [`StartFrom::Now`]. Other gaps follow the [order policy](Self::order).
    ///
    /// At startup, this also releases the events that are waiting for the start of their sequence. Stop all instances
    /// without the option first. Each aggregate is counted in [`ConsumerStatus::joined_mid_stream`].
    pub fn join_mid_stream(mut self, enabled: bool) -> Self {
        self.config.join_mid_stream = enabled;
        self
    }

    /// Sets whether to apply [foreign](crate::EventContext::is_foreign) events: CloudEvents that no outbox produced.
    /// Defaults to `false`, which quarantines them. They can be retried after enabling this option.
    ///
    /// Foreign events are deduplicated by `source` and `id`, which are in [`Delivery::headers`]. They have no sequence,
    /// so they are processed as with [`OrderPolicy::Ignore`], while other events still follow the
    /// [order policy](Self::order). They are in no log, so a consumer that has processed one cannot be rebuilt.
    #[doc(alias = "CloudEvents")]
    pub fn accept_foreign_events(mut self, enabled: bool) -> Self {
        self.config.accept_foreign_events = enabled;
        self
    }

    /// Quarantines the events of every outbox whose [producer ID](crate::admin::producer_id) is not in `ids`, without
    /// calling a handler. They can be skipped, or retried after adding their producer. By default, all are accepted.
    ///
    /// This detects mistakes, such as a staging service that publishes to the production broker. It does not
    /// authenticate producers, and does not apply to [foreign events](Self::accept_foreign_events).
    pub fn accept_producers(mut self, ids: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.config.accepted_producers = Some(ids.into_iter().map(Into::into).collect());
        self
    }

    /// Declares how long after an event a duplicate can still arrive, through redelivery or a replay. This is the lower
    /// bound for [`inbox_retention`](Self::inbox_retention) and has no default.
    #[doc(alias = "deduplication window")]
    pub fn redelivery_window(mut self, window: Duration) -> Self {
        self.config.retention.redelivery_window = Some(window);
        self
    }

    /// Sets how long the IDs of processed events are kept, by the database clock. By default they are kept forever.
    /// Requires a [`redelivery_window`](Self::redelivery_window) that is no longer than `retention`.
    ///
    /// One instance at a time deletes expired rows, using one pooled connection. Positions and the rows of parked
    /// events never expire, so an ordered consumer does not apply a late duplicate again. However, it parks the
    /// duplicate as a [sequence conflict](ConsumerStatus::conflicts), which blocks the aggregate until it is repaired.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # fn build(db: sea_orm::DatabaseConnection) {
    /// let day = Duration::from_hours(24);
    /// let consumer = outbox_runtime::Consumer::builder(db, "billing")
    ///     .redelivery_window(7 * day) // The broker's retention.
    ///     .inbox_retention(14 * day);
    /// # drop(consumer);
    /// # }
    /// ```
    pub fn inbox_retention(mut self, retention: Duration) -> Self {
        self.config.retention.duration = Some(retention);
        self
    }

    /// Sets how often and how fast expired inbox rows are deleted. See [`CleanupConfig`] for the defaults.
    pub fn cleanup_config(mut self, config: CleanupConfig) -> Self {
        self.config.retention.cleanup = config;
        self
    }

    /// Adds a handler for `E`, which is an enum of events, a single event, or [`Envelope`](crate::Envelope) for all
    /// events. The handler returns `anyhow::Result<()>`, and is retried unless its error is
    /// [`permanent`](crate::consumer::permanent).
    ///
    /// If several sets contain an event, their handlers run in one transaction, in the order in which they were added.
    /// The handler is cloned for each call.
    ///
    /// ```
    /// use outbox_runtime::{Envelope, prelude::*};
    ///
    /// fn audit(db: sea_orm::DatabaseConnection) -> ConsumerBuilder {
    ///     Consumer::builder(db, "audit").on(async |event: Envelope, delivery: Delivery, _: &Tx| {
    ///         tracing::info!(event.event_type, aggregate = delivery.aggregate_id(), "received an event");
    ///         Ok(())
    ///     })
    /// }
    /// ```
    #[doc(alias("subscribe", "event handler", "event listener"))]
    pub fn on<E: EventSet + Send + 'static>(mut self, handler: impl Handler<E>) -> Self {
        self.handlers.add(handler);
        self
    }

    /// Adds a handler that receives the events of a [batch](Self::batch_size) together, so that a projection can write
    /// them with one statement. Enables batches of up to 256 deliveries, unless `batch_size` is set.
    ///
    /// The list is never empty. It can contain several events of an aggregate, which are in order. If the handler fails
    /// or panics, the batch is rolled back and the handler is called for each event separately, so that only the event
    /// at fault is parked. The [`handler_timeout`](Self::handler_timeout) applies to each call.
    ///
    /// The handler also receives an event separately if it is not batched, as in a retry, a rebuild or a replay of
    /// history, or if another handler or a saga of this consumer accepts it. The parts of a split event are always
    /// passed together.
    ///
    /// An emitted event needs one cause. If the handler saves an event during a batch, the batch is therefore treated
    /// as failed and batching pauses for 10 seconds. Use [`on`](Self::on) for a handler that usually emits events.
    ///
    /// The consumer fails at startup with [`ConsumerError::InvalidConfig`] if it has a second batch handler, or
    /// [`middleware`](Self::middleware), which wraps one event.
    ///
    /// ```
    /// use outbox_runtime::{Envelope, prelude::*};
    /// use sea_orm::{ConnectionTrait as _, sea_query::Query};
    ///
    /// async fn audit(events: Vec<(Envelope, Delivery)>, tx: &Tx) -> Result<(), HandlerError> {
    ///     let mut insert = Query::insert();
    ///     insert.into_table("audit").columns(["aggregate_id", "event_type"]);
    ///     for (event, delivery) in events {
    ///         insert.values([delivery.aggregate_id().into(), event.event_type.into()])?;
    ///     }
    ///     tx.execute(&insert).await?;
    ///     Ok(())
    /// }
    ///
    /// fn build(db: sea_orm::DatabaseConnection) -> ConsumerBuilder {
    ///     Consumer::builder(db, "audit").on_batch(audit)
    /// }
    /// ```
    #[doc(alias("bulk", "projection"))]
    pub fn on_batch<E: EventSet + Send + 'static>(mut self, handler: impl BatchHandler<E>) -> Self {
        self.config.batch_size.get_or_insert(MAX_BATCH_SIZE);
        self.handlers.add_batch(handler);
        self
    }

    /// Wraps all [handlers](Self::on), whether they are added before or after it. The first middleware is the outermost.
    ///
    /// It runs once for each attempt of an event that a handler accepts, in the event's transaction and within the
    /// [`handler_timeout`](Self::handler_timeout). Its errors count as handler errors. It does not wrap decoding,
    /// [`effects`](Self::effects) closures, sagas or reconcilers, and does not resume after a panic or timeout.
    ///
    /// ```
    /// use std::time::Instant;
    /// use outbox_runtime::{consumer::Next, prelude::*};
    ///
    /// fn timed(db: sea_orm::DatabaseConnection) -> ConsumerBuilder {
    ///     Consumer::builder(db, "billing").middleware(async |next: Next, delivery: Delivery, tx: &Tx| {
    ///         let started = Instant::now();
    ///         let result = next.run(tx).await;
    ///         tracing::info!(event = delivery.event_type(), elapsed = ?started.elapsed(), ok = result.is_ok());
    ///         result
    ///     })
    /// }
    /// ```
    #[doc(alias("layer", "interceptor"))]
    pub fn middleware(mut self, middleware: impl Handler<Next, Handled>) -> Self {
        self.handlers.add_middleware(middleware);
        self
    }

    /// Adds a closure that makes external calls, such as payments or emails, for the event set `E`.
    ///
    /// The closure runs before the handlers and outside any transaction, once the event is ready to be applied. It does
    /// not run for duplicates, blocked events or [replayed](Delivery::is_replay) events. Make each call through
    /// [`Effects`], and read its response in a handler with [`Delivery::response`].
    ///
    /// An error is treated like a handler error. After an error or a crash, the closure runs again from the start, and
    /// steps that have succeeded return their stored responses.
    ///
    /// ```
    /// use outbox_runtime::{HandlerError, consumer::effects::CallError, prelude::*};
    /// # #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    /// # #[event(type = "order.paid", version = 1)]
    /// # struct OrderPaid { cents: i64 }
    /// # #[derive(Debug, EventSet)]
    /// # enum OrderEvent { Paid(OrderPaid) }
    /// # #[derive(Clone)]
    /// # struct Gateway;
    /// # impl Gateway {
    /// #     async fn charge(&self, key: uuid::Uuid, cents: i64) -> Result<Receipt, CallError> {
    /// #         Ok(Receipt { number: format!("{key} {cents}") })
    /// #     }
    /// # }
    ///
    /// #[derive(Serialize, Deserialize)]
    /// struct Receipt {
    ///     number: String,
    /// }
    ///
    /// fn billing(consumer: ConsumerBuilder, gateway: Gateway) -> ConsumerBuilder {
    ///     consumer
    ///         .effects(async move |event: OrderEvent, _: Delivery, effects: Effects| {
    ///             let OrderEvent::Paid(paid) = event;
    ///             effects.idempotent("charge", async |key| gateway.charge(key, paid.cents).await).await?;
    ///             Ok(())
    ///         })
    ///         .on(async |_: OrderEvent, delivery: Delivery, _: &Tx| {
    ///             let receipt: Option<Receipt> = delivery.response("charge")?;
    ///             // Store the receipt through the transaction.
    /// #           drop(receipt);
    ///             Ok(())
    ///         })
    /// }
    /// ```
    pub fn effects<E, F, Fut>(mut self, closure: F) -> Self
    where
        E: EventSet + Send + 'static,
        F: FnOnce(E, Delivery, Effects) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output = Result<(), HandlerError>> + Send + 'static,
    {
        self.handlers.add_effects(closure);
        self
    }

    /// Sets whether the events that handlers emit for [history](Delivery::is_replay) are stored. Defaults to `false`.
    ///
    /// With `true`, every rebuild stores them again with new IDs, and their consumers treat them as new events.
    pub fn emit_during_replay(mut self, enabled: bool) -> Self {
        self.config.emit_during_replay = enabled;
        self
    }

    /// Runs a [saga](crate::saga). Its start events and replies must arrive through this consumer's source.
    ///
    /// Each transition commits the instance's state, its deadline and its next command in the event's transaction,
    /// after all handlers. The database therefore needs the outbox tables too, and a relay. A consumer with a saga
    /// cannot be [rebuilt](crate::replay::Replay::rebuild).
    ///
    /// Deadlines and repairs are handled only while the consumer is [ready](ConsumerStatus::health). After a start or
    /// an outage, they wait until it has been idle for 2 seconds, or for at most 30, so that queued replies come first.
    pub fn saga(mut self, saga: Saga) -> Self {
        self.config.sagas.push(saga);
        self
    }

    /// Spawns the consumer on the current Tokio runtime and waits until it has passed its startup checks.
    ///
    /// It does not wait for the broker, but retries the checks while the database is unavailable. Dropping the future
    /// aborts the consumer.
    ///
    /// # Database failures
    ///
    /// While the database is unreachable, read-only or full, the consumer retries with backoff and acknowledges nothing
    /// that it cannot commit.
    ///
    /// An event that the database [rejects](ConsumerStatus::write_errors), such as one with U+0000 in its aggregate ID
    /// on PostgreSQL, is also retried without being acknowledged. Other aggregates continue until 256 deliveries are
    /// waiting (1,024 with batching), excluding duplicates, until they reach
    /// [`max_buffer_bytes`](Self::max_buffer_bytes), or until the broker stops delivering. NATS stops the event's
    /// partition, and RabbitMQ stops at the prefetch limit.
    ///
    /// # Errors
    ///
    /// Returns an error if the configuration is invalid, or the tables are unusable or hidden.
    pub async fn start<S: Source + 'static>(self, source: S) -> Result<Consumer, ConsumerError> {
        let (control, task) = self.into_task(source);
        let mut consumer = Consumer { control, task: Some(AbortOnDropHandle::new(tokio::spawn(task))) };
        let is_running = consumer.control.wait_for_startup().await;
        if !is_running {
            consumer.join().await?;
        }
        Ok(consumer)
    }

    /// Processes a finite source, such as an import, in the current task. Completes when the source is closed and all
    /// received deliveries are committed.
    ///
    /// Dropping the future loses no events, because unacknowledged ones are redelivered.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`start`](Self::start) and [`Consumer::stop`].
    pub fn run<S: Source>(self, source: S) -> impl Future<Output = Result<(), ConsumerError>> + Unpin {
        Box::pin(self.process(source, pending::<()>()))
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<ConsumerStatus> {
        self.status.subscribe()
    }

    /// Returns the future to spawn, and the handle that observes and stops it.
    pub(crate) fn into_task<S: Source + 'static>(self, source: S) -> (ConsumerControl, ConsumerTask) {
        let shutdown = CancellationToken::new();
        let control = ConsumerControl::new(Arc::clone(&self.name), self.subscribe(), shutdown.clone());
        let task: ConsumerTask = Box::pin(self.process(source, shutdown.cancelled_owned()));
        (control, task)
    }

    pub(crate) async fn process<S: Source>(self, source: S, shutdown: impl Future) -> Result<(), ConsumerError> {
        let _ended = self.status.end_guard();
        let name = Arc::clone(&self.name);
        let result = match self.into_processor(CancellationToken::new()) {
            Ok(processor) => runner::run(processor, source, shutdown).await,
            Err(error) => Err(error),
        };
        if let Err(error) = &result {
            // The result of a spawned task is often discarded.
            let (consumer, error) = (&*name, chain(error));
            tracing::error!(consumer, error, "consumer terminated with an error");
        }
        result
    }

    /// Prepares the consumer for a replay. Cancelling `shutdown` interrupts its retries.
    pub(crate) fn into_replay(self, shutdown: CancellationToken) -> Result<ReplayConsumer, ConsumerError> {
        self.into_processor(shutdown).map(ReplayConsumer::new)
    }

    fn into_processor(self, shutdown: CancellationToken) -> Result<Processor, ConsumerError> {
        let Self { db, name, config, status, handlers } = self;
        config.retention.validate()?;
        if config.handler_timeout.is_zero() {
            return Err(ConsumerError::InvalidConfig("`handler_timeout` must be greater than zero".into()));
        }
        if let Some(concurrency) = config.concurrency.filter(|concurrency| *concurrency > MAX_CONCURRENCY) {
            let problem = format!("`concurrency` is {concurrency}, but must not exceed {MAX_CONCURRENCY}");
            return Err(ConsumerError::InvalidConfig(problem));
        }
        if handlers.is_empty() && config.sagas.is_empty() {
            // It would acknowledge every event.
            return Err(ConsumerError::InvalidConfig("the consumer has no handlers; add one with `on`".into()));
        }
        handlers.validate()?;
        let mut steps = handlers.external_steps().to_vec();
        let mut types = handlers.event_types().to_vec();
        let mut sagas = Vec::new();
        for saga in &config.sagas {
            if config.sagas.iter().filter(|other| other.name() == saga.name()).count() > 1 {
                return Err(ConsumerError::InvalidConfig(format!("saga `{}` was added twice", saga.name())));
            }
            steps.extend(saga.external_steps());
            types.extend(saga.event_types());
            sagas.push(SagaRunner::new(&db, &name, saga.clone(), &config).map_err(ConsumerError::Tables)?);
        }
        config.upcasters.check(&steps)?;
        let (quota, memory) = (PoolShare::new(&db), MemoryBudget::new(config.max_buffer_bytes));
        let retry_order = match (config.is_ordered(), config.accept_foreign_events) {
            (true, false) => RetryOrder::Sequence,
            (true, true) => RetryOrder::Mixed,
            (false, _) => RetryOrder::DueTime,
        };
        let store =
            Inbox::new(&db, &name, retry_order, config.handler_timeout, &types).map_err(ConsumerError::Tables)?;
        let schemas = std::sync::OnceLock::new();
        let instance = Instance { name, config, db, quota, memory, schemas, store, sagas, status, shutdown };
        Ok(Processor::new(instance, handlers))
    }
}

impl fmt::Debug for ConsumerBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("name", &self.name)
            .field("config", &self.config)
            .finish_non_exhaustive()
    }
}
