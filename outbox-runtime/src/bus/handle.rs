//! The public handle of the database transport.

use std::{sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use sea_orm::DatabaseConnection;
use tokio::sync::oneshot;

use super::{
    feed::Wakeups,
    reader::{Subscriber, Timing},
    source::DatabaseSource,
    task::LazyTask,
    writer::{self, Request},
};
use crate::{
    event::{BoxError, Envelope},
    transport::{PublishError, Publisher, Routes, Transport},
};

const MAX_DURATION: Duration = Duration::from_hours(24);

/// A durable transport that needs no server besides the outbox's database.
///
/// Each consumer has a subscription in the database, and a publish copies the event into the queue of every
/// subscription. Consumers therefore run in any process, with any number of instances and at their own pace. Until the
/// first subscription exists, events stay in the outbox.
///
/// Use one bus per process and clone it. Its sources then share their queries, and a publish wakes them immediately.
///
/// ```
/// use outbox_runtime::prelude::*;
/// # #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// # #[event(type = "order.paid", version = 1)]
/// # struct OrderPaid { cents: i64 }
/// # #[derive(Debug, EventSet)]
/// # enum OrderEvent { Paid(OrderPaid) }
/// # async fn bill(_: OrderEvent, _: Delivery, _: &Tx) -> Result<(), HandlerError> { Ok(()) }
///
/// async fn start(db: sea_orm::DatabaseConnection) -> Result<Service, BoxError> {
///     let bus = DatabaseBus::new(db.clone());
///     Ok(Service::builder(db, bus).consumer("billing", |consumer| consumer.on(bill)).start().await?)
/// }
/// ```
///
/// # New consumers
///
/// A consumer subscribes when it first starts. It reads the earlier events after its
/// [start](crate::consumer::ConsumerBuilder::start_from) from the log, and then the queued ones.
///
/// A subscription lasts until it is [removed](crate::admin::unsubscribe).
///
/// # Moving to a broker
///
/// A relay that does not use the bus refuses to start while a subscription exists. To move without a gap or a repeated
/// effect, keep the consumers' names and databases:
///
/// 1. Stop the relays, for example with [`without_relay`](crate::ServiceBuilder::without_relay). Saves continue, and
///    their events wait in the outbox.
/// 2. Wait until no [subscription](crate::admin::subscriptions) has a backlog, and every consumer has caught up.
/// 3. Stop the consumers and [remove](crate::admin::unsubscribe) their subscriptions.
/// 4. Start the consumers and then the relays with the broker. A [`Service`](crate::Service) does so in this order.
#[derive(Clone, derive_more::Debug)]
#[doc(alias("event bus", "SQL transport", "database queue"))]
pub struct DatabaseBus {
    db: DatabaseConnection,
    timing: Timing,
    #[debug(skip)]
    wakeups: Arc<Wakeups>,
    #[debug(skip)]
    writer: Arc<LazyTask<Request>>,
    #[debug(skip)]
    reader: Arc<LazyTask<Subscriber>>,
}

impl DatabaseBus {
    /// Creates a bus in the outbox's database. Performs no I/O. The bus uses up to two of the pool's connections, each
    /// for one statement at a time.
    pub fn new(db: DatabaseConnection) -> Self {
        Self {
            db,
            timing: Timing { lease: Duration::from_secs(10), poll_interval: Duration::from_millis(250) },
            wakeups: Arc::default(),
            writer: Arc::new(LazyTask::new()),
            reader: Arc::new(LazyTask::new()),
        }
    }

    /// Sets the time after which other instances of a consumer take over from one that has crashed. Defaults to 10
    /// seconds, and is limited to between 100 milliseconds and a day.
    ///
    /// Instances notice that another has started or stopped within a fifth of this time.
    pub fn lease(mut self, ttl: Duration) -> Self {
        self.timing.lease = ttl.clamp(Duration::from_millis(100), MAX_DURATION);
        self
    }

    /// Sets the longest interval at which idle sources look for events that other processes have published. Defaults to
    /// 250 milliseconds, and is limited to between a millisecond and a day.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.timing.poll_interval = interval.clamp(Duration::from_millis(1), MAX_DURATION);
        self
    }

    /// Creates a source, which subscribes under the name of the consumer that reads it.
    pub fn source(&self) -> DatabaseSource {
        DatabaseSource::new(self.db.clone(), self.timing, Arc::clone(&self.wakeups), Arc::clone(&self.reader))
    }

    async fn queue(&self, events: &[Envelope]) -> Result<(), PublishError> {
        if events.is_empty() {
            return Ok(());
        }
        let events =
            events.iter().map(writer::encode).collect::<Result<Vec<_>, _>>().map_err(PublishError::rejected)?;
        let (reply, result) = oneshot::channel();
        self.writer.send(Request { events, reply }, |requests| {
            writer::run(self.db.clone(), Arc::clone(&self.wakeups), requests).boxed()
        });
        result.await.map_err(PublishError::unavailable)?
    }
}

impl Publisher for DatabaseBus {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.queue(std::slice::from_ref(event)).await
    }

    /// Queues all events or none.
    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        let result = self.queue(events).await;
        (if result.is_ok() { events.len() } else { 0 }, result)
    }

    fn max_batch_size(&self) -> usize {
        256
    }

    fn routes(&self) -> Routes {
        Routes::database()
    }
}

impl Transport for DatabaseBus {
    type Publisher = Self;
    type Source = DatabaseSource;

    fn publisher(&self) -> Result<Self, BoxError> {
        Ok(self.clone())
    }

    fn source(&self, _consumer: &str) -> Result<DatabaseSource, BoxError> {
        Ok(Self::source(self))
    }
}
