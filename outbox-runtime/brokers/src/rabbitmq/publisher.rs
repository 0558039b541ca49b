//! Publishes to RabbitMQ.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use lapin::{
    BasicProperties, Channel, Confirmation, Connection, ExchangeKind,
    options::{BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions},
    types::{AMQPValue, FieldTable, ShortString},
};
use outbox_runtime::{
    BoxError, Envelope,
    event::{CloudEventMessage, CloudEvents, OrderingKey},
    transport::{Destination, PublishError, Publisher},
};
use tokio::sync::OnceCell;

use super::{
    connection::{RabbitConnector, is_precondition_failed},
    identity,
};
use crate::{address::Address, partition::partition_of, trace};

/// The AMQP delivery mode that makes durable queues write a message to disk.
const PERSISTENT: u8 = 2;
/// The default `max_message_size` of RabbitMQ 4. RabbitMQ 3 allows more.
const DEFAULT_MAX_MESSAGE_SIZE: usize = 16 << 20;
/// Well below the server's default limit of 2,047 channels per connection.
const MAX_CHANNELS: usize = 256;

/// Publishes events to RabbitMQ as persistent messages with publisher confirms.
///
/// Declares the direct exchange `outbox` and uses the aggregate's [partition](partition_of) as the routing key. An
/// event is acknowledged once every matching queue has stored it. At least one queue must match, so the relay retries
/// until a [`RabbitSource`](crate::RabbitSource) or an operator has declared the queues.
///
/// | Failure | [`PublishError`] |
/// | --- | --- |
/// | Body exceeds [`max_message_size`](Self::max_message_size), or headers exceed a frame | `Rejected`, permanent |
/// | Any other, such as missing or full queue, not authorized, wrong exchange type or disconnected | `Unavailable` |
///
/// The publisher uses one channel per event in flight, up to 256, so the server's `channel_max` must allow that many. A
/// memory or disk alarm on the server blocks publishing.
///
/// ```
/// use outbox_brokers::{RabbitConnector, RabbitPublisher};
///
/// let publisher = RabbitPublisher::new(RabbitConnector::new("amqp://127.0.0.1:5672"));
/// ```
#[derive(Clone, Debug)]
#[doc(alias("AMQP", "RabbitMQ"))]
pub struct RabbitPublisher {
    connector: RabbitConnector,
    exchange: Address,
    format: CloudEvents,
    max_message_size: usize,
    pool: Arc<tokio::sync::Mutex<Option<Arc<ChannelPool>>>>,
}

/// A connection and its idle channels.
///
/// Each in-flight publish has its own channel. On a shared channel, the client could attribute a returned message to
/// the wrong confirm, and one rejected message would close the channel for all others.
#[derive(Debug)]
struct ChannelPool {
    connection: Connection,
    /// Queried once per connection, because the server logs each query as a channel error.
    identity: OnceCell<String>,
    idle: Mutex<Vec<Channel>>,
    declared_exchanges: Mutex<HashSet<String>>,
    /// Set when a publish is cancelled. The connection is then replaced to discard any message that it still buffers.
    is_poisoned: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ChannelPool {
    async fn channel(&self) -> lapin::Result<Channel> {
        let idle = lock(&self.idle).pop();
        if let Some(channel) = idle.filter(|channel| channel.status().connected()) {
            return Ok(channel);
        }
        let channel = self.connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(channel)
    }

    async fn declare_exchange(&self, channel: &Channel, exchange: &ShortString) -> lapin::Result<()> {
        if lock(&self.declared_exchanges).contains(exchange.as_str()) {
            return Ok(());
        }
        let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
        channel.exchange_declare(exchange.clone(), ExchangeKind::Direct, options, FieldTable::default()).await?;
        lock(&self.declared_exchanges).insert(exchange.to_string());
        Ok(())
    }
}

/// Poisons the pool if dropped before the publish finishes.
struct PublishGuard<'a> {
    pool: &'a ChannelPool,
    is_finished: bool,
}

impl Drop for PublishGuard<'_> {
    fn drop(&mut self) {
        if !self.is_finished {
            self.pool.is_poisoned.store(true, Ordering::Release);
        }
    }
}

impl RabbitPublisher {
    /// Creates a publisher. Connects on first use.
    pub fn new(connector: RabbitConnector) -> Self {
        let exchange = Address::default();
        let format = CloudEvents::default();
        let pool = Arc::default();
        Self { connector, exchange, format, max_message_size: DEFAULT_MAX_MESSAGE_SIZE, pool }
    }

    /// Sets a function that selects the exchange by ordering key. Defaults to `outbox` for all events.
    ///
    /// Each exchange is declared as durable and direct, and its name is limited to 255 bytes.
    pub fn exchange(mut self, name: impl Fn(OrderingKey<'_>) -> String + Send + Sync + 'static) -> Self {
        self.exchange = Address::per_key(name);
        self
    }

    /// Sets one exchange for all events. Unlike with [`exchange`](Self::exchange), a relay can then detect another
    /// service that publishes the same outbox under a different name.
    pub fn fixed_exchange(mut self, name: impl Into<String>) -> Self {
        self.exchange = Address::fixed(name.into());
        self
    }

    /// Sets the maximum size of a message body in bytes. Larger events are rejected without being sent.
    ///
    /// Should match the server's `max_message_size`. Defaults to 16 MiB.
    pub fn max_message_size(mut self, bytes: usize) -> Self {
        self.max_message_size = bytes;
        self
    }

    /// Sets how events are encoded. Defaults to [`CloudEvents::default`].
    pub fn format(mut self, format: CloudEvents) -> Self {
        self.format = format;
        self
    }

    /// Returns the current pool, reconnecting if it is disconnected or poisoned.
    async fn pool(&self) -> Result<Arc<ChannelPool>, BoxError> {
        let mut current = self.pool.lock().await;
        if let Some(pool) = current.as_ref().filter(|pool| pool.connection.status().connected()) {
            if pool.connection.status().blocked() {
                // Do not reconnect: a new connection would be blocked too, and this one would still send its buffered
                // messages.
                return Err("RabbitMQ blocked the connection because it is low on memory or disk space".into());
            }
            if !pool.is_poisoned.load(Ordering::Acquire) {
                return Ok(Arc::clone(pool));
            }
        }
        *current = None;
        let pool = Arc::new(ChannelPool {
            connection: self.connector.connect().await?,
            identity: OnceCell::new(),
            idle: Mutex::default(),
            declared_exchanges: Mutex::default(),
            is_poisoned: AtomicBool::new(false),
        });
        *current = Some(Arc::clone(&pool));
        Ok(pool)
    }

    async fn identify(self, expected: Option<String>) -> Result<Option<String>, PublishError> {
        let pool = self.pool().await.map_err(PublishError::unavailable)?;
        let mut guard = PublishGuard { pool: &pool, is_finished: false };
        let result =
            pool.identity.get_or_try_init(|| identity::find_or_create(&pool.connection, expected)).await.cloned();
        guard.is_finished = true;
        result.map(Some)
    }

    /// Builds the message properties. Fails if the event exceeds a size limit.
    fn properties(
        &self,
        event: &Envelope,
        message: &CloudEventMessage,
        frame_max: usize,
    ) -> Result<BasicProperties, BoxError> {
        let size = message.body.len();
        if size > self.max_message_size {
            return Err(format!(
                "message of {size} bytes exceeds the RabbitMQ publisher's `max_message_size` of {}",
                self.max_message_size
            )
            .into());
        }
        let mut headers = FieldTable::default();
        // All headers must fit in one frame, including encoding overhead. A limit of 0 means unlimited.
        let mut remaining = if frame_max == 0 { usize::MAX } else { frame_max.saturating_sub(1_024) };
        let attributes = message.attributes.iter().map(|(name, value)| (format!("ce-{name}"), value.as_str()));
        for (name, value) in attributes.chain(trace::headers(event).map(|(name, value)| (name.to_owned(), value))) {
            let header_size = name.len() + value.len() + 13;
            remaining = remaining
                .checked_sub(header_size)
                .ok_or_else(|| format!("headers exceed the maximum frame size of {frame_max} bytes"))?;
            headers.insert(ShortString::try_new(name)?, AMQPValue::LongString(value.into()));
        }
        Ok(BasicProperties::default()
            .with_content_type(ShortString::try_new(&*message.content_type)?)
            .with_delivery_mode(PERSISTENT)
            .with_message_id(ShortString::try_new(event.deduplication_id())?)
            .with_headers(headers))
    }
}

impl Publisher for RabbitPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let pool = self.pool().await.map_err(PublishError::unavailable)?;
        let message = self.format.encode(event);
        let frame_max = usize::try_from(pool.connection.configuration().frame_max()).unwrap_or_default();
        let properties = self.properties(event, &message, frame_max).map_err(PublishError::rejected)?;
        let exchange = &ShortString::try_new(self.exchange.resolve(event)).map_err(PublishError::unavailable)?;
        let routing_key = ShortString::truncated(partition_of(event.context.ordering_key().id).to_string());
        let mut guard = PublishGuard { pool: &pool, is_finished: false };
        let publish = async {
            let channel = pool.channel().await.map_err(PublishError::unavailable)?;
            pool.declare_exchange(&channel, exchange).await.map_err(PublishError::unavailable)?;
            let options = BasicPublishOptions { mandatory: true, ..Default::default() };
            let confirm = channel
                .basic_publish(exchange.clone(), routing_key, options, &message.body, properties)
                .await
                .map_err(classify_error)?;
            let confirmation = confirm.await.map_err(classify_error)?;
            lock(&pool.idle).push(channel);
            check_confirmation(&confirmation)
        };
        let result = publish.await;
        guard.is_finished = true;
        if result.is_err() {
            // The exchange may have been deleted, so declare it again on the next attempt.
            lock(&pool.declared_exchanges).remove(exchange.as_str());
        }
        result
    }

    fn max_in_flight(&self) -> Option<usize> {
        Some(MAX_CHANNELS)
    }

    fn destination(&self) -> Destination {
        let publisher = self.clone();
        Destination::broker("RabbitMQ", self.exchange.fixed_name())
            .identified_with_hint(move |expected| publisher.clone().identify(expected))
    }
}

fn check_confirmation(confirmation: &Confirmation) -> Result<(), PublishError> {
    match confirmation {
        Confirmation::Ack(None) => Ok(()),
        Confirmation::Ack(Some(returned)) | Confirmation::Nack(Some(returned)) => {
            let reason = format!(
                "RabbitMQ could not route the event to a queue ({} {}); start a consumer or declare its queues",
                returned.reply_code, returned.reply_text
            );
            Err(PublishError::unavailable(reason))
        }
        Confirmation::Nack(None) => Err(PublishError::unavailable("RabbitMQ failed to store the event (nack)")),
        Confirmation::NotRequested => Err(PublishError::unavailable("publisher confirms are not enabled")),
    }
}

/// Converts a publish error. The server reports an oversized message as `PRECONDITION_FAILED`.
fn classify_error(error: lapin::Error) -> PublishError {
    if is_precondition_failed(&error) { PublishError::rejected(error) } else { PublishError::unavailable(error) }
}
