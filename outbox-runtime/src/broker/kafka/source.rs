//! Kafka, and what speaks its protocol, through librdkafka.

use std::{borrow::Cow, collections::BTreeMap, fmt, sync::Arc, thread};

use futures_util::FutureExt as _;
use rdkafka::{
    ClientConfig, ClientContext, Message as _, TopicPartitionList,
    consumer::{BaseConsumer, Consumer as _, ConsumerContext, Rebalance, StreamConsumer},
    error::{KafkaError, RDKafkaErrorCode},
    message::{BorrowedMessage, Headers as _},
};

use super::offsets::Offsets;
use crate::{
    broker::{BrokerError, decode},
    event::Envelope,
    telemetry::chain,
    transport::{Incoming, Source, SourceError},
};

/// Delivers events from Kafka topics to the members of a consumer group.
///
/// Kafka gives each partition to one member at a time, and an aggregate's events are in one partition: so they go to one run. The
/// group's offset moves up to the lowest event that is not settled yet, once a second; after a crash what lies behind it is delivered
/// again. A member whose consumer waits for its database for longer than `max.poll.interval.ms` (1 minute unless set) is put out of the group and
/// joins again afterwards.
///
/// More partitions for a topic send an aggregate's later events to another one: stop the relay and let all groups catch up first.
///
/// The topics should exist when it starts: a client that has asked for one in vain is slow to ask again.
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
/// assert!(source().is_ok()); // it connects in the background
/// # Ok::<(), std::io::Error>(())
/// ```
pub struct KafkaSource {
    client: Arc<Client>,
}

impl KafkaSource {
    /// Joins the group and shares these topics with its other members. To be called inside a tokio runtime.
    ///
    /// A group that is new begins with the oldest event.
    ///
    /// # Errors
    /// [`BrokerError::Setting`] if `auto.offset.reset` is not `earliest`, [`BrokerError::Client`] if librdkafka refuses the settings.
    pub fn subscribe(config: ClientConfig, group: &str, topics: &[&str]) -> Result<Self, BrokerError> {
        let source = Self::new(config, group)?;
        source.client.get()?.subscribe(topics)?;
        Ok(source)
    }

    /// Reads these partitions of a topic, without asking who else does: for a fixed number of runs that share the partitions among
    /// themselves. **No partition may have two readers.**
    ///
    /// # Errors
    /// [`BrokerError::Client`] if librdkafka refuses the settings.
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
        source.client.get()?.assign(&list)?;
        Ok(source)
    }

    fn new(mut config: ClientConfig, group: &str) -> Result<Self, BrokerError> {
        let reset =
            config.get("auto.offset.reset").filter(|reset| !["earliest", "smallest", "beginning"].contains(reset));
        if let Some(value) = reset.map(str::to_owned) {
            let reason = "events would be skipped where nothing was settled yet";
            return Err(BrokerError::Setting { name: "auto.offset.reset", value, reason });
        }
        // Others wait for a member that does not ask for more.
        for (name, value) in
            [("auto.offset.reset", "earliest"), ("auto.commit.interval.ms", "1000"), ("max.poll.interval.ms", "60000")]
        {
            if config.get(name).is_none() {
                config.set(name, value);
            }
        }
        // What is settled is stored by us, and committed by the client.
        config.set("group.id", group).set("enable.auto.offset.store", "false").set("enable.auto.commit", "true");
        let offsets = Arc::new(Offsets::default());
        let consumer = config.create_with_context(Assignment(Arc::clone(&offsets)))?;
        Ok(Self { client: Arc::new(Client { consumer: Some(consumer), offsets }) })
    }
}

/// Closing takes the group's leave, for which it waits: not in the middle of other work.
struct Client {
    /// `None` only while it is dropped.
    consumer: Option<StreamConsumer<Assignment>>,
    offsets: Arc<Offsets>,
}

impl Client {
    fn get(&self) -> Result<&StreamConsumer<Assignment>, KafkaError> {
        self.consumer.as_ref().ok_or(KafkaError::Canceled)
    }

    fn done(&self, topic: &str, partition: i32, offset: i64) -> Result<(), KafkaError> {
        let Some(reached) = self.offsets.done(topic, partition, offset) else { return Ok(()) };
        match self.get()?.store_offset(topic, partition, reached) {
            // The partition has just gone to another member, which gets the event again.
            Err(KafkaError::StoreOffset(RDKafkaErrorCode::State | RDKafkaErrorCode::UnknownPartition)) => Ok(()),
            stored => stored,
        }
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let consumer = self.consumer.take();
        // A thread that nobody waits for: without a broker it may take a minute, and the end of a program would wait for the
        // runtime's own. What is not committed by then is delivered again.
        let closing = thread::Builder::new().name("outbox-kafka-close".into());
        drop(closing.spawn(move || drop(consumer)));
    }
}

/// Forgets what was delivered of a partition that comes or goes.
struct Assignment(Arc<Offsets>);

impl ClientContext for Assignment {}

impl ConsumerContext for Assignment {
    fn pre_rebalance(&self, _: &BaseConsumer<Self>, rebalance: &Rebalance<'_>) {
        if let Rebalance::Assign(partitions) | Rebalance::Revoke(partitions) = rebalance {
            for one in partitions.elements() {
                self.0.forget(one.topic(), one.partition());
            }
        }
    }
}

impl Source for KafkaSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        let consumer = self.client.get().map_err(SourceError::broken)?;
        let mut answer = consumer.recv().await;
        // An outage leaves an error for each try to connect, all of them in front of what comes afterwards.
        while let Err(error) = &answer
            && !matches!(error, KafkaError::MessageConsumptionFatal(_))
            && let Some(next) = consumer.recv().now_or_never()
        {
            if !is_outage(error) {
                // A topic that is not there, for instance, is told once.
                let cause = chain(error);
                tracing::warn!(cause, "Kafka refuses something and delivers the rest");
                drop(cause);
            }
            answer = next;
        }
        let message = match answer {
            Ok(message) => message,
            Err(error @ KafkaError::MessageConsumptionFatal(_)) => return Err(SourceError::broken(error)),
            Err(error) => return Err(SourceError::unavailable(error)),
        };
        let (topic, partition, offset) = (message.topic().to_owned(), message.partition(), message.offset());
        self.client.offsets.taken(&topic, partition, offset);
        let client = Arc::clone(&self.client);
        let done = async move || client.done(&topic, partition, offset).map_err(SourceError::unavailable);
        Ok(Some(Incoming::new(event(&message), done)))
    }
}

fn is_outage(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, BrokerTransportFailure};
    matches!(error.rdkafka_error_code(), Some(AllBrokersDown | BrokerTransportFailure))
}

fn event(message: &BorrowedMessage<'_>) -> Envelope {
    let (mut attributes, mut content_type) = (BTreeMap::new(), Cow::Borrowed(""));
    for header in message.headers().into_iter().flat_map(|headers| headers.iter()) {
        let value = String::from_utf8_lossy(header.value.unwrap_or_default());
        if header.key.eq_ignore_ascii_case("content-type") {
            content_type = value;
        } else if let Some(name) = decode::without("ce_", header.key) {
            attributes.insert(name, value.into_owned());
        }
    }
    let place = format!("kafka {}/{}/{}", message.topic(), message.partition(), message.offset());
    decode::event(attributes, &content_type, message.payload().unwrap_or_default(), &place)
}

impl fmt::Debug for KafkaSource {
    /// Without the settings, which may hold a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaSource").finish_non_exhaustive()
    }
}
