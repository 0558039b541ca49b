//! The public handle of the database transport.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{
    error::DatabaseTransportError,
    options::Options,
    reader::{Member, ReaderHandle},
    source::DatabaseSource,
    tail::{Tail, TailSink},
};
use crate::{
    event::{BoxError, Envelope, RECIPIENT_HEADER, REPLAY_HEADER},
    notify::signal,
    store::outbox::{feed, log::event_exists},
    transport::{Destination, PublishError, Publisher, Transport},
};

const MAX_DURATION: Duration = Duration::from_hours(24);

/// A durable transport that needs no server besides the outbox's database.
///
/// The IDs of committed events are published to a *feed*, which all consumers share. Each consumer has a subscription
/// that stores its position in the feed, and reads the payloads from the log. Consumers therefore run in any process,
/// with any number of instances and at their own pace. They also do the publishing, so they need no relay. Events stay
/// pending while no consumer or relay runs.
///
/// Use one transport per process and clone it. Its sources then share their queries. A commit in the same process wakes
/// them immediately.
///
/// As a [`Publisher`], the transport only accepts a replay of its own log. Wrapping that publisher has
/// no effect on other events.
///
/// A [`Service`](crate::Service) uses this transport by default. Create a transport to change its options, or to share
/// it between services:
///
/// ```
/// use outbox_runtime::prelude::*;
/// # #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
/// # #[event(type = "order.paid", version = 1)]
/// # struct OrderPaid { cents: i64 }
/// # #[derive(Debug, EventSet)]
/// # enum OrderEvent { Paid(OrderPaid) }
/// # async fn bill(_: OrderEvent, _: Delivery, _: &Tx) -> anyhow::Result<()> { Ok(()) }
///
/// async fn start(db: sea_orm::DatabaseConnection) -> anyhow::Result<Service> {
///     let transport = DatabaseTransport::new(db.clone()).poll_interval(std::time::Duration::from_millis(20));
///     Ok(Service::builder(db).transport(transport).consumer("billing", |consumer| consumer.on(bill)).start().await?)
/// }
/// ```
///
/// # New consumers
///
/// A consumer subscribes when it first starts. It reads the earlier events after its
/// [start](crate::consumer::ConsumerBuilder::start_from) in the feed's order, and then live ones.
///
/// A subscription lasts until `outbox subscriptions remove` ends it. Cleanup keeps its unread events, and the
/// whole log while its consumer waits for a start or catches up.
///
/// # Adding a broker
///
/// `ServiceBuilder::publish_to` adds a relay beside the feed, and changes nothing for these
/// consumers. Without it, a relay and a subscription refuse each other, because each would take events from the other.
#[derive(Clone, derive_more::Debug)]
#[doc(alias("event bus", "SQL transport", "database queue"))]
pub struct DatabaseTransport {
    db: DatabaseConnection,
    options: Options,
    #[debug(skip)]
    reader: Arc<ReaderHandle>,
}

impl DatabaseTransport {
    /// Creates a transport in the outbox's database. Performs no I/O.
    ///
    /// If `db` allows more than three connections to PostgreSQL or MySQL, the transport and the consumers on that pool
    /// share dedicated connections with the same options: one while they are idle, and up to four under load.
    ///
    /// A consumer's only instance becomes quiet while it is idle, provided that it uses the same pool as the transport.
    /// Replicas, relays and consumers of a broker keep their regular heartbeats.
    pub fn new(db: DatabaseConnection) -> Self {
        Self { db, options: Options::default(), reader: Arc::default() }
    }

    /// Sets the time after which other instances of a consumer take over from one that has crashed. Defaults to 10
    /// seconds, and is limited to between 100 milliseconds and a day.
    ///
    /// Instances notice that another has started or stopped within a fifth of this time. A starting instance waits only
    /// a quarter of it for those that may have crashed, so a restart is faster than a takeover.
    ///
    /// With less than five seconds, an idle instance keeps writing heartbeats even if it runs alone.
    pub fn lease(mut self, ttl: Duration) -> Self {
        self.options.lease = ttl.clamp(Duration::from_millis(100), MAX_DURATION);
        self
    }

    /// Sets the longest interval at which idle sources look for events that other processes have saved. Defaults to
    /// one second, and is limited to between a millisecond and a day.
    ///
    /// An idle process checks all of its tables with one statement per second. A shorter interval adds a statement for
    /// each poll, and a longer one saves none. After an event, the polls back off from five milliseconds.
    pub fn poll_interval(mut self, interval: Duration) -> Self {
        self.options.poll_interval = interval.clamp(Duration::from_millis(1), MAX_DURATION);
        self
    }

    /// Sets whether to listen for commits in processes that run a [`Notifier`](crate::notify::Notifier). Defaults to
    /// `false`, and has no effect on other databases than PostgreSQL.
    ///
    /// Listening uses one additional connection. If it fails, the transport logs a warning and relies on polling.
    #[cfg(feature = "postgres")]
    pub fn listen(mut self, listen: bool) -> Self {
        self.options.listen = listen.then(|| self.options.listen.take().unwrap_or_else(|| self.db.clone()));
        self
    }

    /// Like [`listen`](Self::listen), but connects with the options of `direct`, to bypass a transaction-mode pooler.
    #[cfg(feature = "postgres")]
    pub fn listen_on(mut self, direct: DatabaseConnection) -> Self {
        self.options.listen = Some(direct);
        self
    }

    /// Creates a source, which subscribes under the name of the consumer that reads it.
    pub fn source(&self) -> DatabaseSource {
        DatabaseSource::new(self.db.clone(), self.options.clone(), Arc::clone(&self.reader))
    }

    /// Returns the transport whose publisher has this destination, even through wrappers.
    pub(crate) fn of(destination: &Destination) -> Option<Self> {
        destination.transport.as_deref()?.downcast_ref().cloned()
    }

    pub(crate) fn db(&self) -> &DatabaseConnection {
        &self.db
    }

    /// Passes the feed's new events to `sink` until that is dropped, and waits until it has its first state.
    ///
    /// Await the returned future after dropping the sink, to wait until the reader has finished with it.
    pub(crate) async fn add_tail(
        &self,
        sink: Weak<dyn TailSink>,
        peers_connected: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        let (started, detached) = (CancellationToken::new(), CancellationToken::new());
        let (starting, attached) = (started.clone().drop_guard(), detached.clone().drop_guard());
        let tail = Tail::new(sink, self.options.clone(), peers_connected, starting, attached);
        self.reader.add(&self.db, Member::Tail(Box::new(tail)));
        started.cancelled().await;
        let wakeup = Arc::clone(&self.reader.wakeup);
        Box::pin(async move {
            wakeup.notify_one();
            detached.cancelled().await;
        })
    }

    async fn replay(&self, event: &Envelope) -> Result<(), DatabaseTransportError> {
        let db = &self.db;
        let event_id = event.context.event_id;
        let mut headers = event.context.headers.clone();
        headers.retain(|name, _| name == REPLAY_HEADER || name == RECIPIENT_HEADER);
        if !headers.contains_key(REPLAY_HEADER) || !event_exists(db, event_id).await? {
            return Err(DatabaseTransportError::NotReplay);
        }
        loop {
            let last = feed::last(db).await?.ok_or(DatabaseTransportError::NoSubscriptions)?;

            if feed::append(db, &last, vec![event_id], headers.clone()).await?.is_some() {
                signal::committed();
                return Ok(());
            }
        }
    }
}

impl Publisher for DatabaseTransport {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        // If a wrapper has hidden the transport from a relay, a rejection would quarantine the event.
        let is_replay = event.context.headers.contains_key(REPLAY_HEADER);
        self.replay(event).await.map_err(|error| match error {
            DatabaseTransportError::Store(_) => PublishError::unavailable(error),
            _ if is_replay => PublishError::rejected(error),
            _ => PublishError::unavailable(error),
        })
    }

    fn destination(&self) -> Destination {
        let mut destination = Destination::database();
        destination.transport = Some(Arc::new(self.clone()));
        destination
    }
}

impl Transport for DatabaseTransport {
    type Publisher = Self;
    type Source = DatabaseSource;

    fn publisher(&self) -> Result<Self, BoxError> {
        Ok(self.clone())
    }

    fn source(&self, _consumer: &str) -> Result<DatabaseSource, BoxError> {
        Ok(Self::source(self))
    }
}
