//! Kafka, and what speaks its protocol, through librdkafka.

use std::{
    fmt,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use rdkafka::{
    ClientConfig,
    error::{KafkaError, RDKafkaErrorCode},
    message::{Header, OwnedHeaders},
    producer::{FutureProducer, FutureRecord, Producer as _},
};

use crate::{
    broker::{BrokerError, destination::Destination},
    event::{CloudEvents, Envelope},
    transport::{PublishError, Publisher},
};

/// Below the relay's publish time-out of 10 s.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Publishes to Kafka: an idempotent producer that waits for all replicas, one message per event, the aggregate's id as its key.
///
/// All events of an aggregate go to one partition, in order. Each waits for the acknowledgement of the one before, so an event
/// that fails lets none of its aggregate through.
///
/// | Kafka says | the relay |
/// | --- | --- |
/// | message larger than `message.max.bytes` of the client | quarantines the event |
/// | message, batch or record too large or invalid for the topic | tries the event again by its retry policy, then quarantines it |
/// | anything else: no leader, unknown topic, not authorized, timed out, queue full | waits for the broker |
///
/// ```
/// use outbox_runtime::{BrokerError, KafkaPublisher, rdkafka::ClientConfig};
///
/// fn publisher() -> Result<KafkaPublisher, BrokerError> {
///     let mut kafka = ClientConfig::new();
///     kafka.set("bootstrap.servers", "127.0.0.1:9092"); // and whatever librdkafka knows: TLS, SASL, …
///     Ok(KafkaPublisher::new(kafka)?.topic(|event| format!("shop.{}", event.context.aggregate_type)))
/// }
/// assert!(publisher().is_ok()); // it connects when there is something to send
/// ```
pub struct KafkaPublisher {
    config: ClientConfig,
    producer: Mutex<Producer>,
    timeout: Duration,
    topic: Destination,
    form: CloudEvents,
}

impl KafkaPublisher {
    /// Starts a producer with these settings. Unless set, `message.timeout.ms` is 8 s, which must stay below the relay's publish
    /// time-out, and `linger.ms` is 0.
    ///
    /// # Errors
    /// [`BrokerError::Setting`] if a setting breaks a promise: `acks` other than `all`, no idempotence, a random partitioner.
    /// [`BrokerError::Client`] if librdkafka refuses the settings.
    pub fn new(mut config: ClientConfig) -> Result<Self, BrokerError> {
        let setting = |names: &[&str]| names.iter().find_map(|name| config.get(name)).map(str::to_owned);
        let (acks, idempotence) = (setting(&["acks", "request.required.acks"]), setting(&["enable.idempotence"]));
        let timeout = setting(&["message.timeout.ms", "delivery.timeout.ms"]).and_then(|limit| limit.parse().ok());
        let linger = setting(&["linger.ms", "queue.buffering.max.ms"]);
        let partitioner = setting(&["partitioner"]);
        if let Some(value) = acks.filter(|acks| acks != "all" && acks != "-1") {
            let reason = "events would be lost with a broker";
            return Err(BrokerError::Setting { name: "acks", value, reason });
        }
        if let Some(value) = idempotence.filter(|value| value != "true") {
            let reason = "a retry of the client's could bring events out of order";
            return Err(BrokerError::Setting { name: "enable.idempotence", value, reason });
        }
        if timeout == Some(0) {
            let reason = "it would send events late, and never give up";
            return Err(BrokerError::Setting { name: "message.timeout.ms", value: "0".into(), reason });
        }
        if let Some(value) = partitioner.as_ref().filter(|value| *value == "random") {
            let reason = "events of one aggregate would go to several partitions, out of order";
            return Err(BrokerError::Setting { name: "partitioner", value: value.clone(), reason });
        }
        if partitioner.is_none_or(|value| value == "consistent_random") {
            // As by default, but for an aggregate whose id is the empty text: librdkafka spreads such keys over all partitions.
            config.set("partitioner", "consistent");
        }
        if timeout.is_none() {
            config.set("message.timeout.ms", TIMEOUT.as_millis().to_string());
        }
        if linger.is_none() {
            config.set("linger.ms", "0");
        }
        config.set("enable.idempotence", "true");
        Ok(Self {
            producer: Mutex::new(Producer { number: 0, client: config.create()? }),
            config,
            timeout: timeout.map_or(TIMEOUT, Duration::from_millis),
            topic: Destination::default(),
            form: CloudEvents::default(),
        })
    }

    /// The topic of an event; `outbox` for all unless told. It should depend on the event's aggregate only.
    pub fn topic(mut self, name: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        self.topic = Destination::each(name);
        self
    }

    /// The form of messages.
    pub fn form(mut self, form: CloudEvents) -> Self {
        self.form = form;
        self
    }

    fn current(&self) -> MutexGuard<'_, Producer> {
        self.producer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A producer that the broker has given up, or that has given up its promises, refuses everything from then on.
    fn renew(&self, failed: &Producer, error: &KafkaError) {
        let is_given_up = matches!(
            error.rdkafka_error_code(),
            Some(
                RDKafkaErrorCode::Fenced
                    | RDKafkaErrorCode::ProducerFenced
                    | RDKafkaErrorCode::InvalidProducerEpoch
                    | RDKafkaErrorCode::UnknownProducerId
            )
        ) || failed.client.client().fatal_error().is_some();
        let mut current = self.current();
        // Others may have met the same, and renewed it.
        if is_given_up
            && current.number == failed.number
            && let Ok(client) = self.config.create()
        {
            *current = Producer { number: failed.number + 1, client };
        }
    }
}

#[derive(Clone)]
struct Producer {
    number: u64,
    client: FutureProducer,
}

impl Publisher for KafkaPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let message = self.form.encode(event);
        let topic = self.topic.of(event);
        let content_type = Header { key: "content-type", value: Some(&*message.content_type) };
        let headers =
            message.attributes.iter().fold(OwnedHeaders::new().insert(content_type), |headers, (name, value)| {
                headers.insert(Header { key: &format!("ce_{name}"), value: Some(value) })
            });
        let record = FutureRecord::to(&topic).key(&event.context.aggregate_id).payload(&message.body).headers(headers);
        let producer = self.current().clone();
        let error = match producer.client.send_result(record) {
            Ok(report) => match report.await {
                Ok(Ok(_)) => return Ok(()),
                Ok(Err((error, _))) => error,
                Err(error) => return Err(PublishError::unavailable(error)),
            },
            // Of this message alone, and for ever.
            Err((KafkaError::MessageProduction(code @ RDKafkaErrorCode::MessageSizeTooLarge), _)) => {
                return Err(PublishError::rejected(KafkaError::MessageProduction(code)));
            }
            Err((error, _)) => error,
        };
        self.renew(&producer, &error);
        Err(refusal(error))
    }

    fn client_timeout(&self) -> Option<Duration> {
        Some(self.timeout)
    }
}

/// A batch is refused as a whole: others of it may be at fault.
fn refusal(error: KafkaError) -> PublishError {
    match error.rdkafka_error_code() {
        Some(
            RDKafkaErrorCode::MessageSizeTooLarge
            | RDKafkaErrorCode::InvalidMessageSize
            | RDKafkaErrorCode::MessageBatchTooLarge
            | RDKafkaErrorCode::InvalidRecord,
        ) => PublishError::rejected_retryable(error),
        _ => PublishError::unavailable(error),
    }
}

impl fmt::Debug for KafkaPublisher {
    /// Without the settings, which may hold a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaPublisher").field("topic", &self.topic).finish_non_exhaustive()
    }
}
