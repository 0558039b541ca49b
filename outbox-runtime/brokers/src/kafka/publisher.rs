//! Publishes to Kafka and compatible brokers through librdkafka.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope,
    event::{CloudEvents, OrderingKey},
    transport::{Destination, PublishError, Publisher},
};
use rdkafka::{
    ClientConfig,
    error::{KafkaError, RDKafkaErrorCode},
    message::{Header, OwnedHeaders},
    producer::{FutureProducer, FutureRecord, Producer as _},
};
use tokio::sync::oneshot;

use super::topics::Topics;
use crate::{address::Address, error::BrokerError, trace};

/// Must be shorter than the relay's default publish timeout of 10 seconds.
const DEFAULT_MESSAGE_TIMEOUT: Duration = Duration::from_secs(8);
/// A send that starts within this time gets the whole timeout, which librdkafka only enforces once per second.
const TIMEOUT_TOLERANCE: Duration = Duration::from_millis(500);

/// Publishes events to Kafka with an idempotent producer and `acks=all`.
///
/// The message key is the aggregate ID, so all events of an aggregate go to one partition. Each event is sent only
/// after its predecessor is acknowledged, so no event can overtake a failed one.
///
/// The broker rejects whole batches, which combine several aggregates. A second producer then sends each of their
/// events separately, so that only the event at fault is rejected.
///
/// A topic whose `cleanup.policy` includes `compact` is refused, because Kafka would keep only the last event of each
/// aggregate. The setting is read before the first publish to a topic, and then once per minute. Without the
/// `DescribeConfigs` permission, the publisher logs a warning and continues.
///
/// | Failure | [`PublishError`] |
/// | --- | --- |
/// | Message exceeds the client's `message.max.bytes` | `Rejected`, permanent |
/// | Broker reports the message itself as too large or invalid | `Rejected`, retryable |
/// | Any other, such as no leader, unknown or compacted topic, not authorized, timeout or full queue | `Unavailable` |
///
/// ```
/// use outbox_brokers::{BrokerError, KafkaPublisher, rdkafka::ClientConfig};
///
/// fn publisher() -> Result<KafkaPublisher, BrokerError> {
///     let mut kafka = ClientConfig::new();
///     kafka.set("bootstrap.servers", "127.0.0.1:9092"); // add TLS and SASL settings here
///     Ok(KafkaPublisher::new(kafka)?.topic(|key| format!("shop.{}", key.name)))
/// }
/// assert!(publisher().is_ok()); // does not wait for a connection
/// ```
pub struct KafkaPublisher {
    batching: Arc<ReplaceableProducer>,
    /// Sends one message per batch, within half of the timeout. Its client is created on first use.
    unbatched: ReplaceableProducer,
    timeout: Duration,
    topic: Address,
    topics: Topics,
    format: CloudEvents,
}

impl KafkaPublisher {
    /// Creates a publisher from librdkafka settings.
    ///
    /// `linger.ms` defaults to 0. `message.timeout.ms` defaults to 8 seconds and must be shorter than the relay's
    /// publish timeout.
    ///
    /// `partitioner` defaults to `murmur2`, which matches the Java client and Debezium. Lower `batch.size` to the
    /// topic's `max.message.bytes`, because sending the events of a rejected batch separately is slow. To allow a
    /// larger event, raise both that limit and the client's `message.max.bytes`.
    ///
    /// # Errors
    /// Returns [`BrokerError::InvalidConfig`] if `acks` is not `all`, idempotence is disabled, `message.timeout.ms` is
    /// 0 or `partitioner` is `random`. Returns [`BrokerError::Client`] if librdkafka rejects the configuration.
    pub fn new(mut config: ClientConfig) -> Result<Self, BrokerError> {
        let setting = |names: &[&str]| names.iter().find_map(|name| config.get(name)).map(str::to_owned);
        let acks = setting(&["acks", "request.required.acks"]);
        let idempotence = setting(&["enable.idempotence"]);
        let timeout = setting(&["message.timeout.ms", "delivery.timeout.ms"]).and_then(|millis| millis.parse().ok());
        let linger = setting(&["linger.ms", "queue.buffering.max.ms"]);
        let partitioner = setting(&["partitioner"]);
        if let Some(value) = acks.filter(|acks| acks != "all" && acks != "-1") {
            let reason = "a broker failure could lose events; use `all`";
            return Err(BrokerError::InvalidConfig { name: "acks", value, reason });
        }
        if let Some(value) = idempotence.filter(|value| value != "true") {
            let reason = "producer retries could reorder events; use `true`";
            return Err(BrokerError::InvalidConfig { name: "enable.idempotence", value, reason });
        }
        if timeout == Some(0) {
            let reason = "the producer would retry indefinitely and could deliver events late; use a nonzero timeout";
            return Err(BrokerError::InvalidConfig { name: "message.timeout.ms", value: "0".into(), reason });
        }
        if let Some(value) = partitioner.as_ref().filter(|value| *value == "random") {
            let reason = "an aggregate's events would be reordered across partitions; use a key-based partitioner";
            return Err(BrokerError::InvalidConfig { name: "partitioner", value: value.clone(), reason });
        }
        // The `_random` variants spread empty keys over all partitions, which would reorder an aggregate whose ID is
        // empty. The default matches the Java client, and therefore Debezium.
        config.set("partitioner", partitioner.as_deref().map_or("murmur2", |name| name.trim_end_matches("_random")));
        if timeout.is_none() {
            config.set("message.timeout.ms", DEFAULT_MESSAGE_TIMEOUT.as_millis().to_string());
        }
        if linger.is_none() {
            config.set("linger.ms", "0");
        }
        super::init_openssl();
        let timeout = timeout.map_or(DEFAULT_MESSAGE_TIMEOUT, Duration::from_millis);
        let topics = Topics::new(config.clone(), timeout / 2);
        config.set("enable.idempotence", "true");
        let mut unbatched = config.clone();
        unbatched.remove("delivery.timeout.ms").set("message.timeout.ms", (timeout.as_millis() / 2).max(1).to_string());
        unbatched.remove("queue.buffering.max.ms").set("linger.ms", "0").set("batch.num.messages", "1");
        let batching = Arc::new(ReplaceableProducer::new(config));
        // Report an invalid configuration now.
        batching.get()?;
        Ok(Self {
            batching,
            unbatched: ReplaceableProducer::new(unbatched),
            timeout,
            topic: Address::default(),
            topics,
            format: CloudEvents::default(),
        })
    }

    /// Sets a function that selects the topic by ordering key. Defaults to `outbox` for all events.
    pub fn topic(mut self, name: impl Fn(OrderingKey<'_>) -> String + Send + Sync + 'static) -> Self {
        self.topic = Address::per_key(name);
        self
    }

    /// Sets one topic for all events. Unlike with [`topic`](Self::topic), a relay can then detect another
    /// service that publishes the same outbox under a different name.
    pub fn fixed_topic(mut self, name: impl Into<String>) -> Self {
        self.topic = Address::fixed(name.into());
        self
    }

    /// Sets how events are encoded. Defaults to [`CloudEvents::default`].
    pub fn format(mut self, format: CloudEvents) -> Self {
        self.format = format;
        self
    }

    async fn send(&self, producer: &ReplaceableProducer, topic: &str, event: &Envelope) -> Result<(), SendError> {
        let message = self.format.encode(event);
        let content_type = Header { key: "content-type", value: Some(&*message.content_type) };
        let headers =
            message.attributes.iter().fold(OwnedHeaders::new().insert(content_type), |headers, (name, value)| {
                headers.insert(Header { key: &format!("ce_{name}"), value: Some(value) })
            });
        let headers = trace::headers(event)
            .fold(headers, |headers, (key, value)| headers.insert(Header { key, value: Some(value) }));
        let record =
            FutureRecord::to(topic).key(event.context.ordering_key().id).payload(&message.body).headers(headers);
        let client = producer.get().map_err(|error| SendError::Other(PublishError::unavailable(error)))?;
        let error = match client.send_result(record) {
            Ok(report) => match report.await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err((error, _))) => error,
                Err(error) => return Err(SendError::Other(PublishError::unavailable(error))),
            },
            // The client checks each message's size separately, so a retry cannot succeed.
            Err((KafkaError::MessageProduction(code @ RDKafkaErrorCode::MessageSizeTooLarge), _)) => {
                return Err(SendError::Other(PublishError::rejected(KafkaError::MessageProduction(code))));
            }
            Err((error, _)) => error,
        };
        producer.discard_if_fatal(&client, &error);
        Err(classify_error(error))
    }
}

/// A producer that is created again after a fatal error.
struct ReplaceableProducer {
    config: ClientConfig,
    client: Mutex<Option<Arc<FutureProducer>>>,
}

impl ReplaceableProducer {
    fn new(config: ClientConfig) -> Self {
        Self { config, client: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Arc<FutureProducer>>> {
        self.client.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self) -> Result<Arc<FutureProducer>, KafkaError> {
        let mut current = self.lock();
        if let Some(client) = &*current {
            return Ok(Arc::clone(client));
        }
        let client: FutureProducer = self.config.create()?;
        Ok(Arc::clone(current.insert(Arc::new(client))))
    }

    /// Discards a client that was fenced or had a fatal error, because it would fail every later send.
    fn discard_if_fatal(&self, failed: &Arc<FutureProducer>, error: &KafkaError) {
        let is_fatal = matches!(
            error.rdkafka_error_code(),
            Some(
                RDKafkaErrorCode::Fenced
                    | RDKafkaErrorCode::ProducerFenced
                    | RDKafkaErrorCode::InvalidProducerEpoch
                    | RDKafkaErrorCode::UnknownProducerId
            )
        ) || failed.client().fatal_error().is_some();
        let mut current = self.lock();
        // A concurrent publish may have replaced the client already.
        if is_fatal && current.as_ref().is_some_and(|client| Arc::ptr_eq(client, failed)) {
            *current = None;
        }
    }
}

enum SendError {
    /// The broker rejected the batch that contained the message.
    BatchRejected(KafkaError),
    Other(PublishError),
}

impl Publisher for KafkaPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let started = Instant::now();
        let topic = self.topic.resolve(event);
        self.topics.check(&topic).await?;
        // The check may have used half of `client_timeout`.
        let producer = if started.elapsed() < TIMEOUT_TOLERANCE { &*self.batching } else { &self.unbatched };
        let mut result = self.send(producer, &topic, event).await;
        if let Err(SendError::BatchRejected(error)) = result {
            // A second send could end after `client_timeout`.
            if started.elapsed() > self.timeout / 2 {
                return Err(PublishError::unavailable(error));
            }
            result = self.send(&self.unbatched, &topic, event).await;
        }
        result.map_err(|error| match error {
            // An operator can raise the topic's limit.
            SendError::BatchRejected(error) => PublishError::rejected_retryable(error),
            SendError::Other(error) => error,
        })
    }

    fn destination(&self) -> Destination {
        let producer = Arc::clone(&self.batching);
        let timeout = self.timeout / 2;
        Destination::broker("Kafka", self.topic.fixed_name())
            .client_timeout(self.timeout)
            .identified_by(move || cluster_id(producer.get(), timeout))
    }
}

fn classify_error(error: KafkaError) -> SendError {
    match error.rdkafka_error_code() {
        Some(
            RDKafkaErrorCode::MessageSizeTooLarge
            | RDKafkaErrorCode::InvalidMessageSize
            | RDKafkaErrorCode::MessageBatchTooLarge
            | RDKafkaErrorCode::InvalidRecord,
        ) => SendError::BatchRejected(error),
        _ => SendError::Other(PublishError::unavailable(error)),
    }
}

async fn cluster_id(
    producer: Result<Arc<FutureProducer>, KafkaError>,
    timeout: Duration,
) -> Result<Option<String>, PublishError> {
    let fetch = move || -> Result<_, KafkaError> {
        let producer = producer?;
        let client = producer.client();
        if let Some(id) = client.fetch_cluster_id(timeout / 2) {
            return Ok(Some(id));
        }
        // Only this request tells an unreachable cluster from one without an ID.
        client.fetch_metadata(None, timeout)?;
        Ok(client.fetch_cluster_id(Duration::ZERO))
    };
    // Runtime shutdown would wait for `spawn_blocking`.
    let (sender, receiver) = oneshot::channel();
    let builder = thread::Builder::new().name("outbox-kafka-cluster".into());
    builder.spawn(move || drop(sender.send(fetch()))).map_err(PublishError::unavailable)?;
    receiver.await.map_err(PublishError::unavailable)?.map_err(PublishError::unavailable)
}

impl fmt::Debug for KafkaPublisher {
    /// Omits the configuration, which may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaPublisher").field("topic", &self.topic).finish_non_exhaustive()
    }
}
