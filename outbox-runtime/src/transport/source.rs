//! The interface between a consumer and a broker.

use std::{collections::BTreeMap, future::Future, ops::Range, pin::Pin, sync::Arc};

use chrono::{DateTime, Utc};
use tokio::sync::mpsc;

use super::error::SourceError;
use crate::event::Envelope;

pub(crate) type AckFuture = Pin<Box<dyn Future<Output = Result<(), SourceError>> + Send>>;

/// The future returned by [`Source::lag`].
pub type LagFuture = Pin<Box<dyn Future<Output = Result<Lag, SourceError>> + Send>>;

/// Delivers events from a broker to a consumer, at least once.
///
/// # Contract
///
/// - [`next`](Self::next) must be cancel safe: dropping its future must not lose a delivery.
/// - An [`Incoming`] that is dropped unacknowledged must be redelivered, to this consumer instance or another one.
/// - Events of an aggregate must be delivered in publish order. Duplicates are allowed.
/// - If several instances share a subscription, each aggregate must go to one instance at a time, for example by
///   partitioning on the [ordering key](crate::EventContext::ordering_key). An event that overtakes its predecessor is
///   parked until the predecessor arrives.
/// - Acknowledgements run concurrently, and start in order only within an aggregate. If the broker tracks a single
///   offset, it must not advance past an unacknowledged delivery.
///
/// A wrapper must forward every method. To deliver events from memory, use an [`mpsc::Receiver`], which is a source.
///
/// # Examples
///
/// ```
/// use outbox_runtime::transport::{ConsumerInfo, Incoming, LagFuture, Source, SourceError};
///
/// /// Prints the deliveries of a broker.
/// struct Printing<S>(S);
///
/// impl<S: Source> Source for Printing<S> {
///     async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
///         self.0.connect(consumer).await
///     }
///
/// #   #[cfg(feature = "_database")]
///     fn database(&self) -> Option<sea_orm::DatabaseConnection> {
///         self.0.database()
///     }
///
///     fn lag(&self) -> Option<LagFuture> {
///         self.0.lag()
///     }
///
///     async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
///         Ok(self.0.next().await?.inspect(|incoming| println!("{incoming:?}")))
///     }
///
///     async fn disconnect(&mut self) {
///         self.0.disconnect().await;
///     }
/// }
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not an event source",
    label = "a consumer needs a `Source`",
    note = "use an adapter such as `DatabaseTransport::source`, or implement `Source` for `{Self}`"
)]
#[doc(alias("subscription", "receiver", "transport"))]
pub trait Source: Send {
    /// Returns the outbox's database if this source reads the database transport. Defaults to `None`.
    ///
    /// A wrapper of that transport must forward the call, or its consumer fails to connect.
    // Requiring this method would break the adapters that are compiled without a database feature.
    #[cfg(feature = "_database")]
    fn database(&self) -> Option<sea_orm::DatabaseConnection> {
        None
    }

    /// Connects and subscribes for `consumer`, so that the source receives every event published afterwards. Must be
    /// cancel safe: a consumer cancels and repeats a call that takes 45 seconds.
    ///
    /// A source should name its group after the consumer, and fail if the group belongs to another consumer.
    ///
    /// A consumer calls this before its first read. Until it succeeds, the consumer is not ready and the relays of its
    /// [`Service`](crate::Service) do not publish. [`next`](Self::next) is responsible for reconnecting.
    ///
    /// # Errors
    /// Fails like [`next`](Self::next).
    fn connect(&mut self, consumer: &ConsumerInfo) -> impl Future<Output = Result<(), SourceError>> + Send;

    /// Returns a future that measures the lag of the whole consumer, or `None` if the source cannot do so at present.
    ///
    /// A consumer awaits one measurement before its first read, which could hide that messages were dropped. It then
    /// measures every 10 seconds while it reads. It cancels a measurement after 5 seconds, and treats an error as an
    /// unknown lag.
    ///
    /// A new consumer without a start measures right after connecting, and waits if older events exist.
    fn lag(&self) -> Option<LagFuture>;

    /// Waits for the next delivery. Returns `None` once the source is closed and drained.
    ///
    /// # Errors
    /// Returns [`SourceError::Unavailable`] if a retry may succeed, and [`SourceError::Fatal`] otherwise.
    fn next(&mut self) -> impl Future<Output = Result<Option<Incoming>, SourceError>> + Send;

    /// Stores outstanding acknowledgements and hands the source's assignment to other instances.
    ///
    /// A consumer calls this when it stops, and waits a few seconds at most. A projection also calls it to stand by,
    /// and may then [`connect`](Self::connect) again. A source that keeps its assignment delays those events until
    /// then. A stopping or stalled instance does not wait for its running handlers, and acknowledges their events
    /// afterwards.
    fn disconnect(&mut self) -> impl Future<Output = ()> + Send;
}

/// How far a consumer is behind its broker. See [`Source::lag`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Lag {
    /// The approximate number of messages that the consumer has not acknowledged. Excludes parked events.
    pub events: u64,
    /// Whether the broker has deleted messages that the consumer had yet to read. A broker may show this only until the
    /// next read, or not at all.
    pub has_lost_messages: bool,
    /// For each partition, the range from the offset up to which the whole group has acknowledged every message, to
    /// the partition's end. A range is empty if no message is unread or unacknowledged.
    ///
    /// Verification uses these to distinguish lost events from late ones. Report all of the group's partitions or none,
    /// and never use estimates or cached ends.
    pub partitions: BTreeMap<String, Range<u128>>,
}

impl Lag {
    /// Creates a measurement without partitions.
    pub fn new(events: u64, has_lost_messages: bool) -> Self {
        Self { events, has_lost_messages, partitions: BTreeMap::new() }
    }

    /// Adds one of the [`partitions`](Self::partitions).
    #[must_use]
    pub fn with_partition(mut self, name: impl Into<String>, unacknowledged: Range<u128>) -> Self {
        self.partitions.insert(name.into(), unacknowledged);
        self
    }
}

/// Describes the consumer that reads a [`Source`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConsumerInfo {
    /// The consumer's name, which all of its instances share.
    pub name: String,
    /// Identifies the consumer's database, so that a source can tell two consumers with the same name apart. Empty if
    /// the source is read without a consumer, in which case it does not claim its group.
    pub inbox_id: String,
    /// Whether the source may deliver an event ahead of its predecessor after a crash or a rebalance, if that makes it
    /// faster.
    ///
    /// A consumer allows this if it parks every early event, which it does unless it is unordered or joins mid-stream.
    pub allows_reordering: bool,
    /// The number of deliveries that the consumer queues, which is larger if it batches them. A source that limits its
    /// unacknowledged deliveries should allow at least this many, or the batches stay small.
    pub read_ahead: usize,
    /// The starting point if the source creates the consumer's subscription. An existing subscription continues.
    /// A consumer passes only `Beginning` or `Now`.
    pub start_from: StartFrom,
    /// The time before which the consumer needs no events, because they precede its start or come from its logs.
    ///
    /// A source that creates or recreates the subscription should start at the first event published since this time,
    /// even with [`StartFrom::Now`]. The consumer drops earlier events, but would have to read them.
    pub started_at: Option<DateTime<Utc>>,
    /// Set by the database transport. Unlike a method of [`Source`], this passes through every wrapper.
    #[cfg(feature = "_database")]
    pub(crate) subscription: Arc<std::sync::OnceLock<Subscription>>,
    /// Whether this is the consumer's only active instance, which needs every event.
    #[cfg(feature = "_database")]
    pub(crate) is_exclusive: bool,
    /// Whether [`Source::database`] has returned `None` to the consumer.
    #[cfg(feature = "_database")]
    pub(crate) expects_broker: bool,
    /// `None` if the source is read without a consumer.
    #[cfg(feature = "_database")]
    pub(crate) assignment: Option<Arc<super::assignment::Assignment>>,
    /// Cancelled once all sources of the database transport in the consumer's service have connected.
    #[cfg(feature = "_database")]
    pub(crate) peers_connected: Option<tokio_util::sync::CancellationToken>,
}

/// The state that the database transport found when it subscribed.
#[cfg(feature = "_database")]
#[derive(Clone, Debug)]
pub(crate) struct Subscription {
    pub(crate) log: sea_orm::DatabaseConnection,
    pub(crate) id: i64,

    /// Whether the call has created the subscription, and no event can have been published before.
    pub(crate) is_complete: bool,
}

/// Where a new consumer starts. See [`ConsumerBuilder::start_from`](crate::consumer::ConsumerBuilder::start_from).
///
/// Deserializes from `"beginning"`, `"now"` or an RFC 3339 time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum StartFrom {
    /// The oldest event in the consumer's logs, or else the oldest that its broker retains.
    Beginning,
    /// The time at which the start is stored, by the clock of the consumer's database.
    Now,
    /// Each aggregate's first event that occurred at or after this time, by its producer's clock.
    #[serde(untagged)]
    At(DateTime<Utc>),
}

#[cfg(feature = "_database")]
impl StartFrom {
    pub(crate) fn resolve(self, now: DateTime<Utc>) -> DateTime<Utc> {
        match self {
            Self::Beginning => DateTime::UNIX_EPOCH,
            Self::Now => now,
            Self::At(time) => time,
        }
    }
}

impl ConsumerInfo {
    /// Describes a consumer that does not allow reordering. Use this to read a source without a
    /// [`Consumer`](crate::Consumer).
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            inbox_id: String::new(),
            allows_reordering: false,
            read_ahead: 1,
            start_from: StartFrom::Beginning,
            started_at: None,
            #[cfg(feature = "_database")]
            subscription: Arc::default(),
            #[cfg(feature = "_database")]
            is_exclusive: false,
            #[cfg(feature = "_database")]
            expects_broker: false,
            #[cfg(feature = "_database")]
            assignment: None,
            #[cfg(feature = "_database")]
            peers_connected: None,
        }
    }

    /// Returns the ID of the current assignment. A source without a consumer has one endless assignment.
    #[cfg(feature = "_database")]
    pub(crate) fn assignment_id(&self, now: tokio::time::Instant) -> Option<u64> {
        self.assignment.as_ref().map_or(Some(0), |assignment| assignment.id(now))
    }
}

/// Receives deliveries from other tasks. The source closes when all senders are dropped.
impl Source for mpsc::Receiver<Incoming> {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        Ok(self.recv().await)
    }

    async fn connect(&mut self, _: &ConsumerInfo) -> Result<(), SourceError> {
        Ok(())
    }

    fn lag(&self) -> Option<LagFuture> {
        None
    }

    async fn disconnect(&mut self) {}
}

/// A handle that acknowledges one delivery. Dropping it leaves the delivery unacknowledged.
pub(crate) type Acknowledger = Box<dyn FnOnce() -> AckFuture + Send>;

/// A delivered event and the handle that acknowledges it.
#[derive(derive_more::Debug)]
#[debug("Incoming {{ event_id: {}, .. }}", envelope.context.event_id)]
pub struct Incoming {
    pub(crate) envelope: Arc<Envelope>,
    pub(crate) acknowledger: Acknowledger,
    /// When the event was read from a log. `None` for a broker's message, which an erasure does not change.
    #[cfg_attr(not(feature = "_database"), allow(dead_code))]
    pub(crate) read_at: Option<tokio::time::Instant>,
}

impl Incoming {
    /// Creates a delivery, as in `Incoming::new(envelope, async move || client.ack(offset).await)`.
    ///
    /// The consumer calls `acknowledge` after its transaction commits, or drops it to leave the delivery
    /// unacknowledged. It logs an error from the call and continues. If the broker redelivers the event, the inbox
    /// detects the duplicate.
    pub fn new<F>(envelope: Envelope, acknowledge: impl FnOnce() -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<(), SourceError>> + Send + 'static,
    {
        Self { envelope: Arc::new(envelope), acknowledger: Box::new(move || Box::pin(acknowledge())), read_at: None }
    }

    /// Returns the delivered event.
    pub fn envelope(&self) -> &Envelope {
        &self.envelope
    }

    /// Acknowledges the delivery. Use this when reading a [`Source`] without a consumer.
    ///
    /// # Errors
    /// Returns the error from the closure that was passed to [`new`](Self::new).
    pub async fn acknowledge(self) -> Result<(), SourceError> {
        (self.acknowledger)().await
    }
}
