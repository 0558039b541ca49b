//! How a consumer is put together and started.

use std::{fmt, future::Future, sync::Arc, time::Duration};

use sea_orm::DatabaseConnection;
use tokio::sync::watch;

use super::{
    ConsumeError, ConsumerStatus, Delivery, HandlerError, Handlers, NoHandlers, On, OrderPolicy, Replayed,
    UnknownTypes, deliver::Deliver, handlers::Dispatch, retention::InboxRetention, run, run::Ending, status::Counter,
};
use crate::{
    backoff::RetryPolicy,
    db::Tx,
    event::EventSet,
    retention::CleanupConfig,
    store::inbox::{Inbox, RetryOrder},
    transport::Source,
};

/// Applies events to a database of its own: each exactly once in effect, and in order within an aggregate.
///
/// The handler runs inside the transaction that also writes the inbox row and the aggregate's position. It gets
/// the event, the [`Delivery`] and the transaction, and writes through the transaction only. A duplicate never
/// reaches it. When it fails, all is rolled back, the event is parked (stored, then acknowledged) and tried again
/// later, and later events of the same aggregate wait behind it. Other aggregates go on.
///
/// While it runs, its aggregate is locked. So that a run which is frozen, or whose machine has gone, does not keep it for hours,
/// PostgreSQL ends the transaction of a handler that sends no statement for a minute, which counts as a failed attempt, after
/// three runs at the latest.
/// A limit that the connection has already (`idle_in_transaction_session_timeout`) stands. `MariaDB` has one for the whole server,
/// `idle_transaction_timeout`: set it there. On `MySQL`, set `wait_timeout`.
///
/// Runs of the same name may work beside each other, in one program or in several: the position's lock keeps them
/// apart. Their [`Source`]s must give the events of an aggregate to one run at a time.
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
/// async fn start(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), Box<dyn std::error::Error>> {
///     let consumer = Consumer::builder(db, "billing")
///         .retries(RetryPolicy::default().max_attempts(5))
///         .concurrency(32)
///         .on(bill);
///     let running = tokio::spawn(consumer.run(bus.source("billing")?));
///     running.await??;
///     Ok(())
/// }
/// ```
#[must_use = "a consumer does nothing until it is `run`"]
pub struct Consumer<H = NoHandlers> {
    db: DatabaseConnection,
    name: Arc<str>,
    retries: RetryPolicy,
    gap_alarm: Duration,
    upgrade_wait: Duration,
    unknown_types: UnknownTypes,
    order: OrderPolicy,
    concurrency: usize,
    batch: usize,
    retention: InboxRetention,
    handlers: H,
    counter: Counter,
}

impl Consumer {
    /// A consumer without handlers yet. The name tells its inbox from those of others in the same database: it
    /// must stay the same for ever, since under a new name everything delivered is new.
    ///
    /// ```
    /// # async fn run() -> Result<(), sea_orm::DbErr> {
    /// let db = sea_orm::Database::connect("sqlite::memory:").await?;
    /// let consumer = outbox_runtime::Consumer::builder(db, "billing");
    /// assert_eq!(consumer.name(), "billing");
    /// # Ok(()) }
    /// # tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(run())?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn builder(db: DatabaseConnection, name: impl Into<String>) -> Self {
        let name: Arc<str> = name.into().into();
        Self {
            db,
            retries: RetryPolicy::default(),
            gap_alarm: Duration::from_mins(1),
            upgrade_wait: Duration::from_mins(1),
            unknown_types: UnknownTypes::default(),
            order: OrderPolicy::default(),
            concurrency: 16,
            batch: 1,
            retention: InboxRetention::default(),
            handlers: NoHandlers,
            counter: Counter::new(Arc::clone(&name)),
            name,
        }
    }
}

impl<H> Consumer<H> {
    /// The name given to [`Consumer::builder`].
    pub fn name(&self) -> &str {
        &self.name
    }

    /// How often a failing handler is tried and how long to wait in between (default 8 attempts, 1 s to 5 min).
    pub fn retries(mut self, retries: RetryPolicy) -> Self {
        self.retries = retries;
        self
    }

    /// How long a missing event may take to arrive before an alarm is raised; 1 minute unless told. The events
    /// behind the gap go on waiting: nothing is skipped.
    pub fn gap_alarm(mut self, wait: Duration) -> Self {
        self.gap_alarm = wait;
        self
    }

    /// What to do with events of types that no handler's set knows; they are skipped unless told.
    pub fn unknown_types(mut self, choice: UnknownTypes) -> Self {
        self.unknown_types = choice;
        self
    }

    /// How long an event that this program is too old for waits until it is looked at again; 1 minute unless told. It is
    /// parked, and later events of its aggregate behind it. Any run of the same name that can read it takes it up, and one
    /// that starts looks at once; no attempt is counted.
    pub fn upgrade_wait(mut self, wait: Duration) -> Self {
        self.upgrade_wait = wait;
        self
    }

    /// How many deliveries are in work at once, over different aggregates; 16 unless told, at least 1. Each needs
    /// a connection of the pool.
    pub fn concurrency(mut self, deliveries: usize) -> Self {
        self.concurrency = deliveries.max(1);
        self
    }

    /// How many deliveries may share a transaction; 1 unless told, at most 256. Those that are there are taken, nobody is
    /// waited for: of different aggregates, and successive ones of one. They are acknowledged after the commit.
    ///
    /// Most of what a small event costs is its transaction, so this is for throughput. Handlers stay the same; one that fails
    /// undoes the batch, and each delivery is then settled by itself, so handlers run twice for them. What is not the next of
    /// its aggregate, has something parked before it or needs [`calls`](Self::calls) is settled by itself too. Rows that a
    /// handler locks stay locked until the whole batch is committed: handlers that lock rows of other aggregates may meet
    /// deadlocks, which are repaired by running the batch again.
    ///
    /// ```
    /// # fn build(db: sea_orm::DatabaseConnection) {
    /// let consumer = outbox_runtime::Consumer::builder(db, "search").batch(100).concurrency(4);
    /// # drop(consumer);
    /// # }
    /// ```
    pub fn batch(mut self, deliveries: usize) -> Self {
        self.batch = deliveries.clamp(1, 256);
        self
    }

    /// What to do with events that arrive out of order; they wait for the missing ones unless told.
    pub fn order(mut self, order: OrderPolicy) -> Self {
        self.order = order;
        self
    }

    /// How late a duplicate of an event may still come: as long as the broker may redeliver, or somebody replay to it.
    /// What it means is that [`inbox_retention`](Self::inbox_retention) may not be shorter.
    pub fn redelivery_window(mut self, window: Duration) -> Self {
        self.retention.redelivery_window = Some(window);
        self
    }

    /// How long the inbox remembers the events that were settled, by the database's clock; for ever unless told. It may
    /// not be shorter than the [`redelivery_window`](Self::redelivery_window), which must be declared.
    ///
    /// One run of each name at a time deletes older rows, in batches with pauses; it takes one connection of the pool.
    /// Rows of events that are still parked stay, and so does the position of every aggregate, for ever: a duplicate that
    /// comes later than the inbox remembers is at or below that mark, so its effect is not repeated. But it cannot be told
    /// any more from an event of a restored producer that bears an old number: it is parked as `sequence_conflict`
    /// ([`ConsumerStatus::conflicts`]), and later events of its aggregate wait behind it. That is why the window must be
    /// declared.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// # fn build(db: sea_orm::DatabaseConnection) {
    /// let day = Duration::from_secs(24 * 3_600);
    /// let consumer = outbox_runtime::Consumer::builder(db, "billing")
    ///     .redelivery_window(7 * day) // the broker keeps a message that long
    ///     .inbox_retention(14 * day);
    /// # drop(consumer);
    /// # }
    /// ```
    pub fn inbox_retention(mut self, retention: Duration) -> Self {
        self.retention.duration = Some(retention);
        self
    }

    /// How fast old inbox rows are deleted.
    pub fn cleanup_config(mut self, config: CleanupConfig) -> Self {
        self.retention.cleanup = config;
        self
    }

    /// Counts that can be waited on, before, while and after the consumer runs.
    ///
    /// ```
    /// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), Box<dyn std::error::Error>> {
    /// let consumer = outbox_runtime::Consumer::builder(db, "billing");
    /// let mut status = consumer.status();
    /// // … run the consumer in a task …
    /// status.wait_for(|status| status.applied >= 10).await?;
    /// # Ok(()) }
    /// ```
    pub fn status(&self) -> watch::Receiver<ConsumerStatus> {
        self.counter.subscribe()
    }
}

impl<H: Dispatch> Consumer<H> {
    /// Adds a handler for the set of events `E`. May be called several times; an event that several sets know
    /// goes to each of them, in this order, in one transaction.
    ///
    /// The type of a consumer with closures has no name. So build it and start its run in one function, or return the
    /// run, as [`Consumer::run`] shows.
    ///
    /// ```
    /// use outbox_runtime::prelude::*;
    ///
    /// fn start<A, B>(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), BoxError>
    /// where
    ///     A: EventSet + Send + 'static,
    ///     B: EventSet + Send + 'static,
    /// {
    ///     let consumer = Consumer::builder(db, "audit")
    ///         .on(async |_: A, delivery: Delivery, _: &Tx| {
    ///             assert!(delivery.attempt() > 0);
    ///             Ok(())
    ///         })
    ///         .on(async |_: B, _: Delivery, _: &Tx| Ok(()));
    ///     let source = bus.source("audit")?;
    ///     tokio::spawn(async move { consumer.run(source).await });
    ///     Ok(())
    /// }
    /// ```
    pub fn on<E, F>(self, handler: F) -> Consumer<On<E, F, H>>
    where
        E: EventSet,
        F: for<'t> AsyncFnOnce(E, Delivery, &'t Tx) -> Result<(), HandlerError> + Clone,
    {
        self.with(|before| On::new(handler, before))
    }

    /// The same with another list of handlers.
    pub(super) fn with<T>(self, handlers: impl FnOnce(H) -> T) -> Consumer<T> {
        Consumer {
            db: self.db,
            name: self.name,
            retries: self.retries,
            gap_alarm: self.gap_alarm,
            upgrade_wait: self.upgrade_wait,
            unknown_types: self.unknown_types,
            order: self.order,
            concurrency: self.concurrency,
            batch: self.batch,
            retention: self.retention,
            handlers: handlers(self.handlers),
            counter: self.counter,
        }
    }
}

impl<H: Handlers> Consumer<H> {
    /// Works until the source is closed and everything taken from it is settled.
    ///
    /// Give it a task of its own (`tokio::spawn`): what `main` awaits itself is polled outside of tokio's worker threads.
    ///
    /// Dropping the future loses nothing: what was not acknowledged is delivered again. On `MariaDB` end it by
    /// [`Consumer::run_until`] instead: see [`OutboxConnection`](crate::OutboxConnection).
    ///
    /// While the database is away nothing is acknowledged; the consumer waits and goes on when it is back. An event
    /// that the database refuses while it takes others (an aggregate id with a U+0000 on PostgreSQL) is not
    /// acknowledged either: it is tried again after growing waits, its aggregate waits behind it, and others go on, unless the
    /// broker gives out no more before it is acknowledged (NATS within its partition, RabbitMQ beyond the prefetch count). See
    /// [`ConsumerStatus::refused`]. Up to 256 such and waiting deliveries are kept; beyond that none is taken. A copy of one
    /// that waits does not count: only its acknowledgement is kept, and a broker that delivers again and again would
    /// stop all other aggregates.
    ///
    /// # Errors
    /// Only what no wait can mend: a setting that breaks a promise, tables that are not migrated, a closed connection
    /// pool, a broken source.
    ///
    /// ```
    /// use outbox_runtime::{ConsumeError, Consumer, Delivery, EventSet, LocalSource, Tx};
    ///
    /// /// The run of a consumer whose handlers' types stay hidden, ready for `tokio::spawn`.
    /// fn audit<E: EventSet + Send + 'static>(
    ///     db: sea_orm::DatabaseConnection,
    ///     source: LocalSource,
    /// ) -> impl Future<Output = Result<(), ConsumeError>> + Send {
    ///     Consumer::builder(db, "audit").on(async |_: E, _: Delivery, _: &Tx| Ok(())).run(source)
    /// }
    /// ```
    pub async fn run<S: Source>(self, source: S) -> Result<(), ConsumeError> {
        self.run_until(source, std::future::pending::<()>()).await
    }

    /// Like [`Consumer::run`], and ends gracefully when `shutdown` is ready: takes no new delivery, ends those in
    /// work, and leaves those not begun to the broker.
    ///
    /// # Errors
    /// As [`Consumer::run`].
    ///
    /// ```
    /// use outbox_runtime::prelude::*;
    ///
    /// fn start<E>(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), BoxError>
    /// where
    ///     E: EventSet + Send + 'static,
    /// {
    ///     let audit = Consumer::builder(db, "audit").on(async |_: E, _: Delivery, _: &Tx| Ok(()));
    ///     let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    ///     tokio::spawn(audit.run_until(bus.source("audit")?, stopped));
    ///     // … `stop` goes to whoever ends the program …
    /// #   drop(stop);
    ///     Ok(())
    /// }
    /// ```
    pub async fn run_until<S: Source>(self, source: S, shutdown: impl Future) -> Result<(), ConsumeError> {
        let ending = Ending::new(&self.name, self.counter.clone());
        let at_once = (self.concurrency, if self.order == OrderPolicy::Ignore { 1 } else { self.batch });
        let retention = self.retention;
        let ended = match self.checked() {
            Ok(deliver) => run::run(deliver, at_once, retention, source, shutdown).await,
            Err(error) => Err(error),
        };
        ending.because_of(ended)
    }

    /// For a replay, which stops when the other end of `stop` says so.
    pub(crate) fn replayed(self, stop: watch::Sender<bool>) -> Result<Replayed<H>, ConsumeError> {
        Ok(Replayed::new(self.checked()?, stop))
    }

    fn checked(self) -> Result<Deliver<H>, ConsumeError> {
        self.retention.validate()?;
        let retry_order = if self.order == OrderPolicy::Ignore { RetryOrder::DueTime } else { RetryOrder::Sequence };
        let inbox = Inbox::new(&self.db, &self.name, retry_order).map_err(ConsumeError::Tables)?;
        Ok(Deliver {
            db: self.db,
            inbox,
            consumer: self.name,
            handlers: self.handlers,
            retries: self.retries,
            gap_alarm: self.gap_alarm,
            upgrade_wait: self.upgrade_wait,
            unknown_types: self.unknown_types,
            order: self.order,
            counter: self.counter,
        })
    }
}

impl<H> fmt::Debug for Consumer<H> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("name", &self.name)
            .field("retries", &self.retries)
            .field("order", &self.order)
            .field("concurrency", &self.concurrency)
            .finish_non_exhaustive()
    }
}
