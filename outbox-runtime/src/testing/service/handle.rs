//! The public interface of the harness.

use std::{
    collections::HashMap,
    fmt::Display,
    mem,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use chrono::{DateTime, Datelike as _, SubsecRound as _, TimeDelta, Utc};
use futures_util::future::BoxFuture;
use serde::Serialize;
use uuid::Uuid;

use super::{
    engine::{Engine, Goal},
    error::TestError,
    exploration,
    transcript::Transcript,
};
use crate::{
    clock,
    consumer::stepping::waits::{self, ReaderRunner},
    event::{COMPATIBLE_VERSION_HEADER, CloudEvents, Envelope, Payload},
    service::{Blueprint, ServiceBuilder, ServiceError},
};

/// Runs an application's own [`ServiceBuilder`] on a real database, without a broker, background tasks or waiting.
///
/// Nothing runs between the calls of its methods. They use the production code for startup checks, deliveries,
/// retries, effects, timers and sagas, one transaction at a time and oldest event first. To try other orders and
/// faults, wrap the test in [`explore`](crate::testing::explore).
///
/// ```
/// # use doc_fixtures::{Order, OrderEvent, order};
/// # use order::OrderRaised;
/// use std::time::Duration;
/// use outbox_runtime::{now, prelude::*, testing::TestService};
/// # async fn bill(_: OrderEvent, _: Delivery, _: &Tx) -> anyhow::Result<()> { Ok(()) }
///
/// async fn late_fee_is_billed(db: sea_orm::DatabaseConnection) -> anyhow::Result<()> {
///     let service = Service::builder(db.clone());
///     let app = TestService::new(service.consumer("billing", |consumer| consumer.on(bill))).await?;
///
///     let week = Duration::from_hours(7 * 24);
///     let mut order = Order::place(4_200);
///     order.schedule_timer("late-fee", now() + week, OrderRaised { by_cents: 500 });
///     order.save(&db).await?;
///
///     app.elapse(week).await?;
///     let transcript = app.settle().await?;
///     assert_eq!(transcript.events::<OrderRaised>().len(), 1);
///     assert_eq!(transcript.deliveries().len(), 2);
///     Ok(())
/// }
/// # fn main() {}
/// ```
///
/// # The clock
///
/// Until it is dropped, the service replaces the clock of its Tokio runtime for [`now`](crate::now), the times of
/// events, timers, retries and saga deadlines. Each `#[tokio::test]` has its own runtime, so tests can run in parallel.
/// Create the service before any fixture that reads the time.
///
/// The clock stands still unless the test advances it. Consecutive events therefore have equal times, and a timer's
/// handler runs exactly at the due time, so compare with `>=`. Retries have no jitter.
///
/// These still use real time:
///
/// - `Utc::now()`, the time in a version 7 UUID, and `now()` on a thread outside the runtime.
/// - The clock in the application's SQL, column defaults and triggers, and in the SQL function `outbox_append`.
/// - Tokio's timers, including the timeouts of handlers and effects. Do not use `start_paused`.
///
/// # Changes without events
///
/// A transaction that deletes a root, or changes its stored row or children, needs an event, a scheduled timer or an
/// erasure of that aggregate. Otherwise the save succeeds, and the next [`settle`](Self::settle) fails. The
/// `silent(…)` argument of [`aggregate`](macro@crate::aggregate) lists exceptions. Inserts, projections, and values that
/// hooks or the database set are exempt.
///
/// Like the clock, the check covers every task and database on the runtime while the service exists. The end of a plain
/// `DatabaseTransaction` cannot be observed, so another write of the same aggregate before the next `settle` can hide
/// its missing event.
///
/// For a root with `changes(…)`, `settle` also reads the table, and fails if a listed column was written without a
/// [`Changed`](crate::aggregate::Changed). This finds SeaORM's own methods, plain SQL and cascades, unless the table has
/// row-level security. Insert fixtures before the service starts, or in [`arrange`](Self::arrange).
///
/// # Transports
///
/// A consumer of a [`DatabaseTransport`](crate::transport::DatabaseTransport) reads the real feed. All other transports
/// become one simulated broker, which retains every event of every relay. It has no topics, but a consumer with its own
/// source receives only the producers that it [accepts](crate::consumer::ConsumerBuilder::accept_producers).
/// Publishers, sources and their wrappers are never used. An outbox [without a relay](ServiceBuilder::without_relay)
/// publishes nothing to the broker, unless another service of the test does so. As in production, a service that
/// publishes to a broker requires the `relay` feature.
///
/// With `publish_to`, local consumers read the feed, and the broker has the events since the first `TestService` with
/// that call. If a later one omits the call, its events wait for the next relay, as in production.
///
/// # Deployments
///
/// To test a new release, start another `TestService` on the same database and stop using this one. It continues with
/// the unfinished work a millisecond later, and retries failing events at once. While neither exists, `now()` returns
/// the real time. The replaced service is unusable, because it has lost its leases.
///
/// # Limits
///
/// Transactions never overlap, so the service **does not find lock races**. It applies no rate limits, runs no periodic
/// verification, and deletes nothing from the log or the inbox. Code that
/// [waits for a reader](crate::admin::wait_for_consumer) runs that reader, except inside a handler or an effect, where
/// the wait times out.
///
/// Do not run a real service on the same runtime or database, or keep a transaction open during a call. The methods
/// are not cancel safe.
#[derive(derive_more::Debug)]
#[debug("TestService {{ .. }}")]
#[must_use = "dropping the service removes its clock"]
#[doc(alias("harness", "fixture"))]
pub struct TestService {
    engine: Arc<tokio::sync::Mutex<Engine>>,
    expected: Mutex<Vec<String>>,
    /// The producer of received events. Each deployment has another, because it numbers them from 1.
    producer_id: Uuid,
    sequences: Mutex<HashMap<String, i64>>,
}

impl TestService {
    /// Starts one service on a migrated database.
    ///
    /// # Errors
    ///
    /// Fails like [`TestServiceBuilder::start`].
    pub async fn new(service: ServiceBuilder) -> Result<Self, TestError> {
        Self::builder().service(service).start().await
    }

    /// Returns a builder, for a test with several services or a fixed start time.
    pub fn builder() -> TestServiceBuilder {
        TestServiceBuilder { services: Vec::new(), start: None }
    }

    /// Runs all work that is due, including the work that it causes, without moving the clock.
    ///
    /// A handler may fail because another aggregate's event has yet to arrive. It is therefore tried again whenever
    /// other events have been saved or applied. If that early attempt fails too, it is neither counted nor recorded. A
    /// failed external call always waits for its retry.
    ///
    /// # Errors
    ///
    /// Returns [`TestError::Problems`] if an unexpected [problem](crate::testing::ProblemKind) remains, such as a
    /// failing or quarantined event, a halted projection or a stuck saga. Returns [`TestError::Other`] if an aggregate
    /// was [changed without an event](Self#changes-without-events). It also does so if one event leads to more than
    /// 1,000 repetitions of a cycle while no time passes, or to 100 successive timers whose due times stand still or
    /// only follow real time.
    #[doc(alias("drain", "flush"))]
    pub async fn settle(&self) -> Result<Transcript, TestError> {
        self.advance(Duration::ZERO).await
    }

    /// Moves the clock forward by `duration`. [Settles](Self::settle) at the start, at each due time and at the end.
    ///
    /// No reader is late, so no backlog ever crosses a deadline. Prefer [`elapse`](Self::elapse) and then `settle`,
    /// unless the test needs punctual readers, for example for a retry's backoff or a chain of deadlines.
    ///
    /// Idle time costs nothing. To keep it so, a retry without a limit on attempts can be late by an eighth of the time
    /// for which it has been failing.
    ///
    /// # Errors
    ///
    /// Fails like `settle`. A problem counts only if it remains at the end.
    pub async fn advance(&self, duration: Duration) -> Result<Transcript, TestError> {
        let end = time_after(duration)?;
        self.run(Goal::Time(end)).await
    }

    /// Moves the clock forward by `duration` while consumers, projections and indexes may be late. Call this between
    /// the actions of a test and to cross a deadline or a job's next run, and [`settle`](Self::settle) before its
    /// assertions.
    ///
    /// In an [exploration](crate::testing::explore), the seed decides which readers run: all, none, or all but one.
    /// Otherwise all of them run. Timers and recurring events always fire on time. A late handler schedules its timers
    /// late, so settle first if the test needs one of those. The steps become part of the next call's transcript.
    ///
    /// Failed events use no attempts while a reader is late. The next `settle` or `advance` runs the retries that they
    /// have missed. A late participant can make a saga's step time out, and a late start event can make a buffered
    /// event expire.
    ///
    /// # Errors
    ///
    /// Fails like [`advance`](Self::advance), except that it leaves all problems for the next call to report.
    #[doc(alias("lag", "late"))]
    pub async fn elapse(&self, duration: Duration) -> Result<(), TestError> {
        self.elapse_boxed(duration).await
    }

    fn elapse_boxed(&self, duration: Duration) -> BoxFuture<'_, Result<(), TestError>> {
        Box::pin(async move {
            let mut engine = self.engine.lock().await;
            let end = time_after(duration)?;
            engine.elapse(end).await
        })
    }

    /// [Advances](Self::advance) to the next timer and fires it, but does not deliver its event. Timers with the same
    /// due time fire together.
    ///
    /// Cancelling a timer does not withdraw an event that it has already appended. To test that race, call this, change
    /// the aggregate, and then [`settle`](Self::settle).
    ///
    /// # Errors
    ///
    /// Fails like `advance`, and with [`TestError::Invalid`] if no timer is scheduled.
    pub async fn fire_next_timer(&self) -> Result<Transcript, TestError> {
        self.run(Goal::NextTimer).await
    }

    /// Runs `writes`, which may change the tables of roots with `changes(…)` [without an event](Self#changes-without-events).
    ///
    /// ```
    /// use outbox_runtime::testing::TestService;
    /// use sea_orm::{ConnectionTrait as _, DatabaseConnection};
    ///
    /// async fn add_fixture(app: &TestService, db: &DatabaseConnection) -> anyhow::Result<()> {
    ///     app.arrange(db.execute_unprepared("INSERT INTO tags (name) VALUES ('urgent')")).await??;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// Returns [`TestError::Other`] without running `writes` if an earlier write has stored no change event.
    #[doc(alias = "seed")]
    pub async fn arrange<T>(&self, writes: impl Future<Output = T>) -> Result<T, TestError> {
        self.engine.lock().await.check_tracked_rows().await?;
        let output = writes.await;
        let mut engine = self.engine.lock().await;
        engine.forget_tracked_rows();
        engine.check_tracked_rows().await?;
        Ok(output)
    }

    /// Requires the consumer, projection, saga or timer `name` to have a problem at the end of the next call that
    /// returns a transcript. Repeat this for each call until the problem is resolved.
    ///
    /// ```
    /// use outbox_runtime::testing::{ProblemKind, TestService};
    ///
    /// async fn invalid_order_is_quarantined(app: &TestService) -> anyhow::Result<()> {
    ///     let transcript = app.expect_problem("billing").settle().await?;
    ///     assert_eq!(transcript.problems()[0].kind, ProblemKind::Quarantined);
    ///     Ok(())
    /// }
    /// ```
    pub fn expect_problem(&self, name: &str) -> &Self {
        lock(&self.expected).push(name.to_owned());
        self
    }

    /// Adds the next event of an aggregate to the broker, as if a service outside the test had published it. A later
    /// call delivers it. The event is in no log, so a rebuild or another deployment cannot read it.
    ///
    /// # Errors
    ///
    /// Returns [`TestError::Invalid`] if no consumer on a broker handles the event, or it cannot be serialized.
    pub async fn receive<E: Payload + Serialize>(
        &self,
        aggregate_type: &str,
        aggregate_id: impl Display,
        event: E,
    ) -> Result<(), TestError> {
        let mut envelope = Envelope::new(E::TYPE, E::VERSION, serde_json::to_value(event).map_err(invalid_event)?);
        let context = &mut envelope.context;
        context.event_id = Uuid::now_v7();
        context.producer_id = self.producer_id.to_string();
        context.aggregate_type = aggregate_type.into();
        context.aggregate_id = aggregate_id.to_string();
        context.occurred_at = clock::now();
        if E::COMPATIBLE_VERSION < E::VERSION {
            context.headers.insert(COMPATIBLE_VERSION_HEADER.to_owned(), E::COMPATIBLE_VERSION.to_string());
        }
        let key = context.ordering_key().to_string();
        let sequence = lock(&self.sequences).get(&key).map_or(1, |last| last + 1);
        context.aggregate_sequence = sequence;
        self.receive_envelope(envelope).await?;
        lock(&self.sequences).insert(key, sequence);
        Ok(())
    }

    /// Like [`receive`](Self::receive), for a recorded event or the result of [`CloudEvents::decode`].
    ///
    /// An envelope without an event ID, as from [`Envelope::new`], becomes a [foreign](crate::EventContext::is_foreign)
    /// event. Foreign events reach only the consumers that handle their type.
    ///
    /// # Errors
    ///
    /// Returns [`TestError::Invalid`] if no consumer on a broker handles the event.
    pub async fn receive_envelope(&self, event: Envelope) -> Result<(), TestError> {
        self.receive_boxed(event).await
    }

    fn receive_boxed(&self, event: Envelope) -> BoxFuture<'_, Result<(), TestError>> {
        Box::pin(async move {
            let event = if event.context.event_id.is_nil() { into_foreign(event)? } else { event };
            let mut engine = self.engine.lock().await;
            engine.receive(event).await
        })
    }

    fn run(&self, goal: Goal) -> BoxFuture<'_, Result<Transcript, TestError>> {
        Box::pin(async move {
            let expected = mem::take(&mut *lock(&self.expected));
            let mut engine = self.engine.lock().await;
            engine.run(goal, &expected).await
        })
    }
}

/// Configures and starts a [`TestService`].
#[derive(derive_more::Debug)]
#[must_use = "a test service exists after `start().await`"]
pub struct TestServiceBuilder {
    #[debug(skip)]
    services: Vec<BoxFuture<'static, Result<Blueprint, ServiceError>>>,
    start: Option<DateTime<Utc>>,
}

impl TestServiceBuilder {
    /// Adds a service. Services may have separate databases or share one, but must not repeat a consumer in a database.
    /// One builder stands for all replicas.
    pub fn service(mut self, service: ServiceBuilder) -> Self {
        self.services.push(service.into_blueprint());
        self
    }

    /// Sets the clock's initial time, which must be later than the Unix epoch. It cannot move the clock back for a
    /// database in which consumers have already run.
    ///
    /// Defaults to the time of the test's previous service, or else to the next second of the real time plus 0.678901
    /// seconds. The fraction reveals a deadline that a column or a conversion rounds.
    pub fn start_at(mut self, time: DateTime<Utc>) -> Self {
        self.start = Some(time);
        self
    }

    /// Installs the clock, runs the startup checks and subscribes the consumers. Delivers nothing.
    ///
    /// # Errors
    ///
    /// Returns [`TestError::Service`] if a service would fail to start with its real transport. A consumer that starts
    /// but has to wait is reported by the first call that settles. Returns [`TestError::Invalid`] if two services
    /// have the same consumer in one database.
    pub async fn start(self) -> Result<TestService, TestError> {
        self.start_boxed().await
    }

    fn start_boxed(self) -> BoxFuture<'static, Result<TestService, TestError>> {
        Box::pin(async move {
            let mut services = Vec::new();
            for service in self.services {
                services.push(service.await?);
            }
            let engine = Engine::start(services, self.start, exploration::current_seed()).await?;
            let engine = Arc::new(tokio::sync::Mutex::new(engine));
            exploration::register(&engine);
            let driver: Arc<dyn ReaderRunner> = engine.clone();
            for (index, worker) in engine.lock().await.workers().iter().enumerate() {
                waits::register(&driver, index, worker.stepper());
            }
            Ok(TestService {
                engine,
                expected: Mutex::default(),
                producer_id: Uuid::now_v7(),
                sequences: Mutex::default(),
            })
        })
    }
}

impl ReaderRunner for tokio::sync::Mutex<Engine> {
    fn run_reader(&self, index: usize, event: Option<Uuid>, limit: Duration) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let Ok(mut engine) = tokio::time::timeout(limit, self.lock()).await else { return Ok(()) };
            engine.run_reader(index, event).await.map_err(|error| format!("{error:?}"))
        })
    }
}

fn time_after(duration: Duration) -> Result<DateTime<Utc>, TestError> {
    let end = TimeDelta::from_std(duration).ok().and_then(|delta| clock::now().checked_add_signed(delta));
    let Some(end) = end.filter(|end| end.year() < 9_999) else {
        return Err(TestError::Invalid(format!("cannot advance by {duration:?}; the time would be out of range")));
    };
    Ok(end.trunc_subsecs(6))
}

fn into_foreign(event: Envelope) -> Result<Envelope, TestError> {
    let Envelope { context, event_type, schema_version, payload } = event;
    let defaults = [
        ("specversion", "1.0".to_owned()),
        ("id", Uuid::now_v7().to_string()),
        ("source", "urn:test".to_owned()),
        ("type", event_type),
        ("schemaversion", schema_version.to_string()),
        ("subject", context.aggregate_id),
    ];
    let mut attributes = context.headers;
    for (name, value) in defaults.into_iter().filter(|(_, value)| !value.is_empty()) {
        attributes.entry(name.to_owned()).or_insert(value);
    }
    CloudEvents::decode(attributes, "application/json", payload.to_string().as_bytes()).map_err(invalid_event)
}

fn invalid_event(error: impl Display) -> TestError {
    TestError::Invalid(format!("cannot encode the event: {error}"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
