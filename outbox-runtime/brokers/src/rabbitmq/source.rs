//! Consumes from RabbitMQ.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use chrono::DateTime;
use futures_util::{
    FutureExt as _, TryFutureExt as _,
    stream::{self, AbortHandle, BoxStream, SelectAll, StreamExt as _},
};
use lapin::{
    Channel, Connection, ExchangeKind,
    message::Delivery,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicQosOptions, ExchangeDeclareOptions, QueueBindOptions,
        QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use outbox_runtime::{
    Envelope,
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError, decode_message},
};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use super::{
    connection::{RabbitConnector, is_access_refused, is_precondition_failed, with_timeout},
    queues::{DURABLE, Queues},
};
use crate::{
    address::DEFAULT_DESTINATION, attribute::attribute_name, error::BrokerError, group::Group, partition::PARTITIONS,
    resumable::ResumableFuture, trace::ReceivedTrace,
};

/// Receives events from RabbitMQ. The instances of a consumer form a [group](Self::group) and share a set of
/// queues.
///
/// Declares one durable queue per [partition](crate::partition_of), named `GROUP.0` to `GROUP.31`, with a single active
/// consumer. Every instance subscribes to all queues. One that receives from more than its share hands the others over
/// to the next instance, within a few seconds. After a handover or a crash, unacknowledged events are redelivered in
/// order.
///
/// A group receives only events published after its queues were declared, regardless of
/// [`ConsumerInfo::start_from`]. Delete the queues of a group that is no longer used, or they grow without limit. The
/// exchange `GROUP.consumer` routes nothing; its argument names the group's consumer.
///
/// Quorum queues are declared with the highest possible delivery limit, also if they result from the server's
/// `default_queue_type`. A policy can lower that limit, so connecting tests it by redelivering a message 50 times on a
/// temporary queue and exchange, such as `GROUP.52817`. The source is unavailable while that queue drops its message.
///
/// ```
/// use outbox_brokers::{RabbitConnector, RabbitSource};
///
/// let source = RabbitSource::new(RabbitConnector::new("amqp://127.0.0.1:5672")).prefetch(32);
/// ```
#[derive(Debug)]
#[doc(alias("AMQP", "RabbitMQ"))]
pub struct RabbitSource {
    config: SubscriptionConfig,
    subscription: Option<Subscription>,
    subscribing: ResumableFuture<Result<Subscription, SourceError>>,
}

#[derive(Clone, Debug)]
struct SubscriptionConfig {
    connector: RabbitConnector,
    group: Group,
    exchange: String,
    plain_queue: Option<String>,
    /// `None` for the number that suits the consumer.
    prefetch: Option<u16>,
    quorum_queues: bool,
}

/// Minimum time between checks for other instances.
const REBALANCE_INTERVAL: Duration = Duration::from_secs(2);

type PartitionStream = BoxStream<'static, Option<(u16, lapin::Result<Delivery>)>>;

struct Subscription {
    connection: Connection,
    config: SubscriptionConfig,
    /// Each partition has its own channel, because only closing a channel requeues its unacknowledged messages before
    /// the next consumer becomes active.
    channels: BTreeMap<u16, (Channel, AbortHandle)>,
    /// The channel for measuring the lag. A failed request closes its channel, so it has no consumer.
    monitor: Option<Channel>,
    /// The number of messages that were queued before subscribing, which prefetching hides. 0 after the first read.
    backlog: u64,
    /// Yields a `None` item when the server cancels a queue's consumer because the queue was deleted or its node
    /// failed.
    deliveries: SelectAll<PartitionStream>,
    /// The partitions that have delivered a message. The server does not report which consumer is active.
    active: BTreeSet<u16>,
    rebalance_at: Instant,
}

impl Subscription {
    /// Subscribes to `queue`, behind its existing consumers.
    async fn consume(&mut self, partition: u16, queue: ShortString) -> lapin::Result<()> {
        let channel = self.connection.create_channel().await?;
        let prefetch = self.config.prefetch.unwrap_or_else(|| self.config.group.in_flight_per_partition());
        channel.basic_qos(prefetch, BasicQosOptions::default()).await?;
        let options = BasicConsumeOptions::default();
        let no_arguments = FieldTable::default();
        let consumer = channel.basic_consume(queue, ShortString::default(), options, no_arguments).await?;
        let deliveries = consumer.map(move |delivery| Some((partition, delivery))).chain(stream::iter([None]));
        let (deliveries, abort) = stream::abortable(deliveries);
        self.deliveries.push(deliveries.boxed());
        self.channels.insert(partition, (channel, abort));
        Ok(())
    }

    async fn consume_plain_queue(&mut self, queue: &str) -> lapin::Result<()> {
        let channel = with_timeout(self.connection.create_channel()).await?;
        let name = ShortString::truncated(queue);
        let found = with_timeout(channel.queue_declare(name.clone(), PASSIVE, FieldTable::default())).await;
        self.backlog = found.map_or(0, |queue| u64::from(queue.message_count()));
        self.monitor = Some(channel);
        with_timeout(self.consume(0, name)).await
    }

    /// Hands over the active partitions that exceed this instance's share.
    async fn rebalance(mut self) -> lapin::Result<Self> {
        let Some((&partition, (channel, _))) = self.channels.first_key_value() else { return Ok(self) };
        let queue = channel.queue_declare(self.config.queue_name(partition), PASSIVE, FieldTable::default());
        let instances = with_timeout(queue).await?.consumer_count().max(1);
        let share = usize::try_from(u32::from(PARTITIONS).div_ceil(instances)).unwrap_or(usize::MAX);
        while self.active.len() > share
            && let Some(partition) = self.active.pop_last()
            && let Some((channel, abort)) = self.channels.remove(&partition)
        {
            abort.abort();
            with_timeout(channel.close(200, "partition handed over".into())).await?;
            with_timeout(self.consume(partition, self.config.queue_name(partition))).await?;
        }
        self.rebalance_at = Instant::now() + REBALANCE_INTERVAL;
        Ok(self)
    }
}

impl Drop for Subscription {
    /// Closes the connection before the consumers are cancelled. Otherwise another instance could take over a queue
    /// before the unacknowledged messages are requeued.
    fn drop(&mut self) {
        // One poll submits the request, and the connection completes it in the background.
        let _ = self.connection.close(200, "consumer stopped".into()).now_or_never();
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription").finish_non_exhaustive()
    }
}

impl RabbitSource {
    /// Creates a source that connects when its consumer starts.
    ///
    /// Reading fails with a fatal error if the group name exceeds 246 bytes or the exchange name exceeds 255.
    pub fn new(connector: RabbitConnector) -> Self {
        let group = Group::default();
        let exchange = DEFAULT_DESTINATION.into();
        let config =
            SubscriptionConfig { connector, group, exchange, plain_queue: None, prefetch: None, quorum_queues: false };
        Self { config, subscription: None, subscribing: ResumableFuture::default() }
    }

    /// Sets the group. Defaults to the consumer's name.
    ///
    /// The group belongs to the first consumer that connects to it. Any other fails with [`SourceError::Fatal`].
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.config.group.explicit = Some(name.into());
        self
    }

    /// Sets the exchange to which the queues are bound. Defaults to `outbox`.
    pub fn exchange(mut self, name: impl Into<String>) -> Self {
        self.config.exchange = name.into();
        self
    }

    /// Reads an existing queue instead of the group's partitions. Use this for
    /// foreign events (see `ConsumerBuilder::accept_foreign_events`).
    ///
    /// The group, exchange and queue type are unused. The source is unavailable while the queue does not exist.
    ///
    /// **Each consumer needs its own queue**, because the readers of a queue divide its messages. The source records
    /// its consumer by declaring the exchange `<name>.reader`, and fails if another consumer has done so. Without the
    /// `configure` permission for that exchange, it logs a warning and cannot detect another consumer.
    ///
    /// If it is a quorum queue, raise its `delivery-limit` yourself. By default, RabbitMQ 4 drops a message after 20
    /// redeliveries.
    pub fn plain_queue(mut self, name: impl Into<String>) -> Self {
        self.config.plain_queue = Some(name.into());
        self
    }

    /// Sets the maximum number of unacknowledged deliveries per queue. Defaults to 16, or to 32 if the consumer
    /// batches. 0 is treated as 1.
    pub fn prefetch(mut self, count: u16) -> Self {
        self.config.prefetch = Some(count.max(1));
        self
    }

    /// Declares the queues as quorum queues, which are replicated across nodes. By default, they have the server's
    /// `default_queue_type`.
    ///
    /// Set this before the group first connects, because the type of an existing queue cannot be changed.
    pub fn quorum_queues(mut self) -> Self {
        self.config.quorum_queues = true;
        self
    }

    async fn ensure_subscribed(&mut self) -> Result<(), SourceError> {
        if self.subscription.is_none() {
            if self.config.plain_queue.is_none() {
                self.config.group.check_named()?;
            }
            self.config.check_names().map_err(SourceError::fatal)?;
            self.subscription = Some(self.subscribing.resume_or_start(|| self.config.clone().subscribe()).await?);
        }
        Ok(())
    }
}

const PASSIVE: QueueDeclareOptions = QueueDeclareOptions { passive: true, ..DURABLE };

impl SubscriptionConfig {
    /// Rejects names that AMQP cannot represent. Truncating them would make partitions or groups share a queue.
    fn check_names(&self) -> Result<(), BrokerError> {
        if let Some(queue) = &self.plain_queue
            && (queue.is_empty() || ShortString::try_new(self.owner_exchange()).is_err())
        {
            let reason = "use a name of 1 to 248 bytes";
            return Err(BrokerError::InvalidConfig { name: "plain_queue", value: queue.clone(), reason });
        }
        if ShortString::try_new(self.owner_exchange()).is_err() {
            let reason = "the names derived from it would be too long for RabbitMQ; use at most 246 bytes";
            return Err(BrokerError::InvalidConfig { name: "group", value: self.group.to_string(), reason });
        }
        if ShortString::try_new(&*self.exchange).is_err() {
            let reason = "the name is too long for RabbitMQ; use at most 255 bytes";
            return Err(BrokerError::InvalidConfig { name: "exchange", value: self.exchange.clone(), reason });
        }
        Ok(())
    }

    fn owner_exchange(&self) -> String {
        self.plain_queue.as_ref().map_or_else(|| format!("{}.consumer", self.group), |queue| format!("{queue}.reader"))
    }

    /// Assigns the group or plain queue to its consumer, or fails if it has another.
    ///
    /// AMQP cannot read an exchange's arguments, but declaring it with another `alternate-exchange` fails. Unlike a
    /// queue, an exchange is available while any node is.
    async fn claim_group(&self, connection: &Connection) -> Result<(), SourceError> {
        let Some(owner) = self.group.owner() else { return Ok(()) };
        let exchange = self.owner_exchange();
        let mut arguments = FieldTable::default();
        arguments.insert("alternate-exchange".into(), AMQPValue::LongString(owner.into()));
        let declaring = async {
            let channel = connection.create_channel().await?;
            let options = ExchangeDeclareOptions { durable: true, internal: true, ..Default::default() };
            channel
                .exchange_declare(ShortString::truncated(&*exchange), ExchangeKind::Fanout, options, arguments)
                .await?;
            channel.close(200, "group claimed".into()).await
        };
        let Err(error) = with_timeout(declaring).await else { return Ok(()) };
        let consumer = self.group.consumer();
        let release = format!("delete the exchange `{exchange}`");
        match &self.plain_queue {
            None if is_precondition_failed(&error) => {
                Err(self.group.conflict(&format!("another consumer ({error})"), &release))
            }
            Some(queue) if is_precondition_failed(&error) => Err(SourceError::fatal(format!(
                "consumer `{consumer}` cannot read queue `{queue}`, which belongs to another consumer ({error}); use \
                 another queue, or stop that consumer and {release}"
            ))),
            // The queue may belong to another team, which has only granted read access.
            Some(queue) if is_access_refused(&error) => {
                tracing::warn!(consumer, queue, %error, "cannot check that no other consumer reads the queue");
                Ok(())
            }
            _ => Err(SourceError::unavailable(error)),
        }
    }

    fn queue_name(&self, partition: u16) -> ShortString {
        ShortString::truncated(format!("{}.{partition}", self.group))
    }

    async fn subscribe(self) -> Result<Subscription, SourceError> {
        let mut subscription = Subscription {
            connection: self.connector.connect().await.map_err(SourceError::unavailable)?,
            config: self.clone(),
            channels: BTreeMap::new(),
            monitor: None,
            backlog: 0,
            deliveries: SelectAll::new(),
            active: BTreeSet::new(),
            rebalance_at: Instant::now() + REBALANCE_INTERVAL,
        };
        self.claim_group(&subscription.connection).await?;
        if let Some(queue) = &self.plain_queue {
            subscription.consume_plain_queue(queue).await.map_err(SourceError::unavailable)?;
            return Ok(subscription);
        }
        let queues = self.declare_queues(&mut subscription).await.map_err(SourceError::unavailable)?;
        queues.check_limit(&self.connector, &self.group).await?;
        subscription.monitor = Some(queues.channel().clone());
        for partition in 0..PARTITIONS {
            let consuming = subscription.consume(partition, self.queue_name(partition));
            with_timeout(consuming).await.map_err(SourceError::unavailable)?;
        }
        Ok(subscription)
    }

    /// Declares and binds the group's queues, and records their backlog.
    async fn declare_queues(&self, subscription: &mut Subscription) -> lapin::Result<Queues> {
        let channel = with_timeout(subscription.connection.create_channel()).await?;
        let exchange = ShortString::truncated(&*self.exchange);
        let durable = ExchangeDeclareOptions { durable: true, ..Default::default() };
        with_timeout(channel.exchange_declare(exchange.clone(), ExchangeKind::Direct, durable, FieldTable::default()))
            .await?;
        let mut queues = Queues::new(channel, self.quorum_queues);
        for partition in 0..PARTITIONS {
            let name = self.queue_name(partition);
            // A quorum queue without a leader never responds.
            let messages = with_timeout(queues.declare(&subscription.connection, &name)).await?;
            subscription.backlog += u64::from(messages);
            let routing_key = ShortString::truncated(partition.to_string());
            let options = QueueBindOptions::default();
            let binding =
                queues.channel().queue_bind(name, exchange.clone(), routing_key, options, FieldTable::default());
            with_timeout(binding).await?;
        }
        Ok(queues)
    }
}

impl Source for RabbitSource {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.config.group.set_consumer(consumer);
        self.ensure_subscribed().await
    }

    /// Excludes prefetched messages. RabbitMQ does not show whether it has dropped any.
    fn lag(&self) -> Option<LagFuture> {
        let subscription = self.subscription.as_ref()?;
        let channel = subscription.monitor.clone()?;
        let queues: Vec<_> = match &self.config.plain_queue {
            Some(queue) => vec![ShortString::truncated(queue.as_str())],
            None => (0..PARTITIONS).map(|partition| self.config.queue_name(partition)).collect(),
        };
        Some(Box::pin(measure_lag(channel, queues, subscription.backlog)))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.ensure_subscribed().await?;
        if let Some(due) =
            self.subscription.take_if(|open| open.active.len() > 1 && open.rebalance_at <= Instant::now())
        {
            let rebalanced = self.subscribing.resume_or_start(|| due.rebalance().map_err(SourceError::unavailable));
            self.subscription = Some(rebalanced.await?);
        }
        let subscription = self.subscription.as_mut().ok_or_else(|| SourceError::unavailable("not subscribed"))?;
        subscription.backlog = 0;
        match subscription.deliveries.next().await {
            Some(Some((partition, Ok(delivery)))) => {
                subscription.active.insert(partition);
                let handover = subscription.channels.get(&partition).map(|(_, abort)| abort.clone());
                let envelope = to_envelope(&delivery);
                let acker = delivery.acker;
                let acknowledge = async move || match acker.ack(BasicAckOptions::default()).await {
                    // After a handover, the next instance discards the event as a duplicate.
                    Err(error) if !handover.is_some_and(|handover| handover.is_aborted()) => {
                        Err(SourceError::unavailable(error))
                    }
                    _ => Ok(()),
                };
                Ok(Some(Incoming::new(envelope, acknowledge)))
            }
            ended => {
                self.subscription = None;
                Err(match ended {
                    Some(Some((_, Err(error)))) => SourceError::unavailable(error),
                    _ => SourceError::unavailable("RabbitMQ ended the subscription"),
                })
            }
        }
    }

    /// Closes the connection, which requeues the unacknowledged messages.
    async fn disconnect(&mut self) {
        self.subscribing = ResumableFuture::default();
        if let Some(subscription) = self.subscription.take() {
            let closing = subscription.connection.close(200, "consumer disconnected".into());
            let _ = with_timeout(closing).await;
        }
    }
}

async fn measure_lag(channel: Channel, queues: Vec<ShortString>, backlog: u64) -> Result<Lag, SourceError> {
    let mut events = 0;
    for name in queues {
        let queue = channel.queue_declare(name, PASSIVE, FieldTable::default()).await;
        events += u64::from(queue.map_err(SourceError::unavailable)?.message_count());
    }
    Ok(Lag::new(backlog.max(events), false))
}

/// Converts a header to the string form of an attribute. The AMQP binding also allows native types.
fn attribute_value(name: &str, value: &AMQPValue) -> Option<String> {
    Some(match value {
        AMQPValue::LongString(text) => String::from_utf8_lossy(text.as_bytes()).into_owned(),
        AMQPValue::ByteArray(bytes) => String::from_utf8_lossy(bytes.as_slice()).into_owned(),
        AMQPValue::Boolean(flag) => flag.to_string(),
        AMQPValue::Timestamp(seconds) => DateTime::from_timestamp(i64::try_from(*seconds).ok()?, 0)?.to_rfc3339(),
        AMQPValue::LongLongInt(millis) if name == "time" => DateTime::from_timestamp_millis(*millis)?.to_rfc3339(),
        AMQPValue::ShortShortInt(number) => number.to_string(),
        AMQPValue::ShortShortUInt(number) => number.to_string(),
        AMQPValue::ShortInt(number) => number.to_string(),
        AMQPValue::ShortUInt(number) => number.to_string(),
        AMQPValue::LongInt(number) => number.to_string(),
        AMQPValue::LongUInt(number) => number.to_string(),
        AMQPValue::LongLongInt(number) => number.to_string(),
        _ => return None,
    })
}

fn to_envelope(delivery: &Delivery) -> Envelope {
    let mut attributes = BTreeMap::new();
    let mut trace = ReceivedTrace::default();
    let headers = delivery.properties.headers().as_ref();
    for (name, value) in headers.into_iter().flat_map(FieldTable::inner) {
        if let Some(name) = attribute_name(name.as_str())
            && let Some(value) = attribute_value(&name, value)
        {
            attributes.insert(name, value);
        } else if let Some(value) = attribute_value(name.as_str(), value) {
            trace.read(name.as_str(), value.as_bytes());
        }
    }
    let content_type = delivery.properties.content_type().as_ref().map_or("", ShortString::as_str);
    // RabbitMQ messages have no offset, so use the content. Identical unreadable messages count as duplicates.
    let location = format!("rabbitmq {:032x} {attributes:?}", xxh3_128(&delivery.data));
    trace.add_to(decode_message(attributes, content_type, &delivery.data, &location))
}
