//! Consumes from Kafka and compatible brokers through librdkafka.

use std::{borrow::Cow, collections::BTreeMap, fmt, sync::Arc, thread, time::Duration};

use futures_util::FutureExt as _;
use rdkafka::{
    ClientConfig, ClientContext, Message as _, TopicPartitionList,
    consumer::{BaseConsumer, Consumer as _, ConsumerContext, Rebalance, StreamConsumer},
    error::{KafkaError, RDKafkaErrorCode},
    message::{BorrowedMessage, Headers as _},
};

use super::offsets::OffsetTracker;
use crate::{
    broker::{decode, error::BrokerError},
    event::Envelope,
    telemetry::chain,
    transport::{Incoming, Source, SourceError},
};

/// Receives events from Kafka as a member of a consumer group.
///
/// An aggregate's events share a partition, so they go to one consumer instance at a time. Offsets are committed once
/// per second by default and never pass an unacknowledged event. After a crash, delivery resumes from the committed
/// offset.
///
/// An instance that stops reading for longer than `max.poll.interval.ms` (default: one minute, or `session.timeout.ms`
/// if that is longer), for example during a database outage, leaves the group and rejoins when it resumes.
///
/// Create the topics first, because the client is slow to discover a topic that was missing at startup. Adding
/// partitions moves aggregates between partitions, so stop the relay and let all groups catch up before doing so.
///
/// ```
/// use outbox_runtime::{BrokerError, KafkaSource, rdkafka::ClientConfig};
///
/// fn source() -> Result<KafkaSource, BrokerError> {
///     let mut kafka = ClientConfig::new();
///     kafka.set("bootstrap.servers", "127.0.0.1:9092");
///     KafkaSource::subscribe(kafka, "billing", &["outbox"])
/// }
/// # let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
/// # let _runtime = runtime.enter();
/// assert!(source().is_ok()); // connects in the background
/// # Ok::<(), std::io::Error>(())
/// ```
pub struct KafkaSource {
    client: Arc<Client>,
    /// A delivery that arrived during `connect`.
    buffered: Option<Incoming>,
}

impl KafkaSource {
    /// Joins `group` and subscribes to `topics`. A new group starts at the oldest event.
    ///
    /// Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Returns [`BrokerError::InvalidConfig`] if `auto.offset.reset` is set to anything but `earliest`, and
    /// [`BrokerError::Client`] if librdkafka rejects the configuration.
    pub fn subscribe(config: ClientConfig, group: &str, topics: &[&str]) -> Result<Self, BrokerError> {
        let source = Self::new(config, group)?;
        source.client.consumer()?.subscribe(topics)?;
        Ok(source)
    }

    /// Reads a fixed set of partitions without group coordination. `group` is used only to store offsets.
    ///
    /// **The caller must ensure that no two instances read the same partition.** Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Returns the same errors as [`subscribe`](Self::subscribe).
    pub fn assign(
        config: ClientConfig,
        group: &str,
        topic: &str,
        partitions: impl IntoIterator<Item = i32>,
    ) -> Result<Self, BrokerError> {
        let source = Self::new(config, group)?;
        let mut list = TopicPartitionList::new();
        for partition in partitions {
            list.add_partition(topic, partition);
        }
        source.client.consumer()?.assign(&list)?;
        Ok(source)
    }

    fn new(mut config: ClientConfig, group: &str) -> Result<Self, BrokerError> {
        let reset =
            config.get("auto.offset.reset").filter(|reset| !["earliest", "smallest", "beginning"].contains(reset));
        if let Some(value) = reset.map(str::to_owned) {
            let reason = "events would be skipped on partitions without a committed offset; use `earliest`";
            return Err(BrokerError::InvalidConfig { name: "auto.offset.reset", value, reason });
        }
        // librdkafka requires the poll interval to be at least the session timeout.
        let session_timeout = config.get("session.timeout.ms").and_then(|millis| millis.trim().parse::<u32>().ok());
        let max_poll_interval = session_timeout.unwrap_or_default().max(60_000).to_string();
        for (name, value) in [
            ("auto.offset.reset", "earliest"),
            ("auto.commit.interval.ms", "1000"),
            // A rebalance waits this long for a member that has stopped polling.
            ("max.poll.interval.ms", max_poll_interval.as_str()),
            // Limits the prefetch buffer and the size of a fetch. A smaller buffer must be refilled sooner.
            ("queued.max.messages.kbytes", "16384"),
            ("fetch.queue.backoff.ms", "100"),
        ] {
            if config.get(name).is_none() {
                config.set(name, value);
            }
        }
        // Offsets are stored on acknowledgement, and librdkafka commits the stored offsets periodically.
        config.set("group.id", group).set("enable.auto.offset.store", "false").set("enable.auto.commit", "true");
        let offsets = Arc::new(OffsetTracker::default());
        super::init_openssl();
        let consumer = config.create_with_context(RebalanceContext(Arc::clone(&offsets)))?;
        Ok(Self { client: Arc::new(Client { consumer: Some(consumer), offsets }), buffered: None })
    }
}

/// The Kafka consumer, shared by the source and its unacknowledged deliveries.
struct Client {
    /// `None` only during drop.
    consumer: Option<StreamConsumer<RebalanceContext>>,
    offsets: Arc<OffsetTracker>,
}

impl Client {
    fn consumer(&self) -> Result<&StreamConsumer<RebalanceContext>, KafkaError> {
        self.consumer.as_ref().ok_or(KafkaError::Canceled)
    }

    fn has_metadata(&self) -> bool {
        self.consumer().is_ok_and(|consumer| consumer.client().fetch_cluster_id(Duration::ZERO).is_some())
    }

    fn acknowledge(&self, topic: &str, partition: i32, offset: i64) -> Result<(), KafkaError> {
        let Some(committable) = self.offsets.acknowledge(topic, partition, offset) else { return Ok(()) };
        match self.consumer()?.store_offset(topic, partition, committable) {
            // The partition was revoked. Its new owner receives the event again.
            Err(KafkaError::StoreOffset(RDKafkaErrorCode::State | RDKafkaErrorCode::UnknownPartition)) => Ok(()),
            result => result,
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let consumer = self.consumer.take();
        // Closing blocks until the consumer has left the group, which can take a minute if the broker is down. Use a
        // detached thread, since runtime shutdown would wait for `spawn_blocking`. If the process exits first, events
        // with uncommitted offsets are redelivered.
        let builder = thread::Builder::new().name("outbox-kafka-close".into());
        drop(builder.spawn(move || drop(consumer)));
    }
}

/// Resets offset tracking for partitions that are assigned or revoked.
struct RebalanceContext(Arc<OffsetTracker>);

impl ClientContext for RebalanceContext {}

impl ConsumerContext for RebalanceContext {
    fn pre_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let Rebalance::Assign(partitions) | Rebalance::Revoke(partitions) = rebalance {
            for element in partitions.elements() {
                self.0.reset(element.topic(), element.partition());
            }
        }
    }
}

impl Source for KafkaSource {
    async fn connect(&mut self) -> Result<(), SourceError> {
        // The cluster ID arrives with the first metadata. Kafka retains events, so there is no need to wait for an
        // assignment, which may require a topic that the first publish creates.
        while self.buffered.is_none() && !self.client.has_metadata() {
            // Reading reports connection errors and runs the client's callbacks.
            if let Ok(received) = tokio::time::timeout(Duration::from_millis(50), self.next()).await {
                self.buffered = received?;
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        if let Some(incoming) = self.buffered.take() {
            return Ok(Some(incoming));
        }
        let consumer = self.client.consumer().map_err(SourceError::fatal)?;
        let mut received = consumer.recv().await;
        // An outage queues one error per connection attempt ahead of later messages. Drain them here so that the caller
        // does not back off for each one.
        while let Err(error) = &received
            && !matches!(error, KafkaError::MessageConsumptionFatal(_))
            && let Some(next) = consumer.recv().now_or_never()
        {
            if !is_outage(error) {
                // Some errors, such as a missing topic, are reported only once.
                let cause = chain(error);
                tracing::warn!(cause, "Kafka consumer reported an error; continuing with available messages");
            }
            received = next;
        }
        let message = match received {
            Ok(message) => message,
            Err(error @ KafkaError::MessageConsumptionFatal(_)) => return Err(SourceError::fatal(error)),
            Err(error) => return Err(SourceError::unavailable(error)),
        };
        let (topic, partition, offset) = (message.topic().to_owned(), message.partition(), message.offset());
        self.client.offsets.record_delivery(&topic, partition, offset);
        let client = Arc::clone(&self.client);
        let acknowledge = async move || client.acknowledge(&topic, partition, offset).map_err(SourceError::unavailable);
        Ok(Some(Incoming::new(decode_message(&message), acknowledge)))
    }
}

fn is_outage(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure};
    matches!(error.rdkafka_error_code(), Some(AllBrokersDown | BrokerTransportFailure))
}

fn decode_message(message: &BorrowedMessage<'_>) -> Envelope {
    let (mut attributes, mut content_type) = (BTreeMap::new(), Cow::Borrowed(""));
    for header in message.headers().into_iter().flat_map(|headers| headers.iter()) {
        let value = String::from_utf8_lossy(header.value.unwrap_or_default());
        if header.key.eq_ignore_ascii_case("content-type") {
            content_type = value;
        } else if let Some(name) = decode::attribute_name(header.key) {
            attributes.insert(name, value.into_owned());
        }
    }
    let location = format!("kafka {}/{}/{}", message.topic(), message.partition(), message.offset());
    decode::envelope(attributes, &content_type, message.payload().unwrap_or_default(), &location)
}

impl fmt::Debug for KafkaSource {
    /// Omits the configuration, which may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaSource").finish_non_exhaustive()
    }
}
