//! `RabbitMQ`.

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

use super::connection::is_precondition;
use crate::{
    broker::{RabbitBroker, destination::Destination, partition_of},
    event::{BoxError, CloudEventMessage, CloudEvents, Envelope},
    transport::{PublishError, Publisher},
};

/// Written to disk, where the queue is durable.
const PERSISTENT: u8 = 2;
/// What every version takes unless set otherwise (`max_message_size`): 4 takes 16 MiB, 3 more.
const LARGEST: usize = 16 << 20;
/// Channels of the connection, which may have 2,047 unless set otherwise.
const CHANNELS: usize = 256;

/// Publishes to `RabbitMQ`: persistent messages to the direct exchange `outbox`, which it declares, with the event's
/// [partition](partition_of) as routing key.
///
/// An event is acknowledged when the broker has confirmed it, which it does when every queue has stored it. It must reach a queue:
/// until a consumer has declared its queues ([`RabbitSource`](crate::RabbitSource) does), nothing is published and the relay waits.
///
/// | the broker says | the relay |
/// | --- | --- |
/// | message larger than it takes (16 MiB unless told by [`largest`](Self::largest)), or more headers than fit a frame | quarantines the event |
/// | anything else: no queue, queue full, not authorized, an exchange of another kind, connection lost | waits for the broker |
///
/// ```
/// use outbox_runtime::{RabbitBroker, RabbitPublisher};
///
/// // It connects when there is something to send.
/// let publisher = RabbitPublisher::new(RabbitBroker::at("amqp://127.0.0.1:5672"));
/// ```
#[derive(Debug)]
pub struct RabbitPublisher {
    broker: RabbitBroker,
    exchange: Destination,
    form: CloudEvents,
    largest: usize,
    link: tokio::sync::Mutex<Option<Arc<Link>>>,
}

/// A connection. Each event on its way has a channel of its own: a message that no queue takes is returned *before* confirms that
/// belong to others, and one that is refused closes its channel.
#[derive(Debug)]
struct Link {
    connection: Connection,
    idle: Mutex<Vec<Channel>>,
    declared: Mutex<HashSet<String>>,
    /// A send was given up half-way: what the client may still have is to go with the connection.
    is_given_up: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Link {
    async fn channel(&self) -> lapin::Result<Channel> {
        let idle = lock(&self.idle).pop();
        if let Some(channel) = idle.filter(|channel| channel.status().connected()) {
            return Ok(channel);
        }
        let channel = self.connection.create_channel().await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(channel)
    }

    async fn declare(&self, channel: &Channel, exchange: &ShortString) -> lapin::Result<()> {
        if lock(&self.declared).contains(exchange.as_str()) {
            return Ok(());
        }
        let options = ExchangeDeclareOptions { durable: true, ..Default::default() };
        channel.exchange_declare(exchange.clone(), ExchangeKind::Direct, options, FieldTable::default()).await?;
        lock(&self.declared).insert(exchange.to_string());
        Ok(())
    }
}

/// One event on its way. Dropped before its end, it takes the connection with it.
struct Sending<'l> {
    link: &'l Link,
    is_over: bool,
}

impl Drop for Sending<'_> {
    fn drop(&mut self) {
        if !self.is_over {
            self.link.is_given_up.store(true, Ordering::Release);
        }
    }
}

impl RabbitPublisher {
    /// Publishes to this broker.
    pub fn new(broker: RabbitBroker) -> Self {
        let (exchange, form, link) = (Destination::default(), CloudEvents::default(), tokio::sync::Mutex::default());
        Self { broker, exchange, form, largest: LARGEST, link }
    }

    /// The exchange of an event, at most 255 bytes; `outbox` for all unless told. It should depend on the event's aggregate only. It
    /// is declared as a durable direct exchange.
    pub fn exchange(mut self, name: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        self.exchange = Destination::each(name);
        self
    }

    /// The largest message in bytes that the broker takes: its `max_message_size`.
    pub fn largest(mut self, bytes: usize) -> Self {
        self.largest = bytes;
        self
    }

    /// The form of messages.
    pub fn form(mut self, form: CloudEvents) -> Self {
        self.form = form;
        self
    }

    async fn link(&self) -> Result<Arc<Link>, BoxError> {
        let mut current = self.link.lock().await;
        if let Some(link) = current.as_ref().filter(|link| link.connection.status().connected()) {
            if link.connection.status().blocked() {
                // A new connection would be blocked too, and this one would still send what it has.
                return Err("the broker is short of memory or disk and takes nothing".into());
            }
            if !link.is_given_up.load(Ordering::Acquire) {
                return Ok(Arc::clone(link));
            }
        }
        *current = None;
        let fresh = Arc::new(Link {
            connection: self.broker.connect().await?,
            idle: Mutex::default(),
            declared: Mutex::default(),
            is_given_up: AtomicBool::new(false),
        });
        *current = Some(Arc::clone(&fresh));
        Ok(fresh)
    }

    /// What the event is too much for is its own fault.
    fn properties(
        &self,
        event: &Envelope,
        message: &CloudEventMessage,
        frame: usize,
    ) -> Result<BasicProperties, BoxError> {
        let size = message.body.len();
        if size > self.largest {
            return Err(format!("{size} bytes are more than the {} that RabbitMQ takes", self.largest).into());
        }
        let mut headers = FieldTable::default();
        // All of them travel in one frame, with some bytes for each.
        let mut room = if frame == 0 { usize::MAX } else { frame.saturating_sub(1_024) };
        for (name, value) in &message.attributes {
            let taken = name.len() + value.len() + 16;
            room = room.checked_sub(taken).ok_or_else(|| format!("the headers do not fit a frame of {frame} bytes"))?;
            headers.insert(ShortString::try_new(format!("ce-{name}"))?, AMQPValue::LongString(value.as_str().into()));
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
        let link = self.link().await.map_err(PublishError::unavailable)?;
        let message = self.form.encode(event);
        let frame = usize::try_from(link.connection.configuration().frame_max()).unwrap_or_default();
        let properties = self.properties(event, &message, frame).map_err(PublishError::rejected)?;
        let exchange = &ShortString::try_new(self.exchange.of(event)).map_err(PublishError::unavailable)?;
        let key = ShortString::truncated(partition_of(&event.context.aggregate_id).to_string());
        let mut sending = Sending { link: &link, is_over: false };
        let answer = async {
            let channel = link.channel().await.map_err(PublishError::unavailable)?;
            link.declare(&channel, exchange).await.map_err(PublishError::unavailable)?;
            let options = BasicPublishOptions { mandatory: true, ..Default::default() };
            let sent = channel
                .basic_publish(exchange.clone(), key, options, &message.body, properties)
                .await
                .map_err(refusal)?;
            let confirmation = sent.await.map_err(refusal)?;
            lock(&link.idle).push(channel);
            judge(&confirmation)
        };
        let answer = answer.await;
        sending.is_over = true;
        if answer.is_err() {
            // Somebody may have deleted it.
            lock(&link.declared).remove(exchange.as_str());
        }
        answer
    }

    fn max_in_flight(&self) -> Option<usize> {
        Some(CHANNELS)
    }
}

fn judge(confirmation: &Confirmation) -> Result<(), PublishError> {
    match confirmation {
        Confirmation::Ack(None) => Ok(()),
        Confirmation::Ack(Some(returned)) | Confirmation::Nack(Some(returned)) => {
            let text = format!(
                "no queue takes the event ({} {}): start a consumer, or declare its queues",
                returned.reply_code, returned.reply_text
            );
            Err(PublishError::unavailable(text))
        }
        Confirmation::Nack(None) => Err(PublishError::unavailable("the broker could not store the event")),
        Confirmation::NotRequested => Err(PublishError::unavailable("the channel does not confirm")),
    }
}

/// So it answers to a message that is larger than it takes.
fn refusal(error: lapin::Error) -> PublishError {
    if is_precondition(&error) { PublishError::rejected(error) } else { PublishError::unavailable(error) }
}
