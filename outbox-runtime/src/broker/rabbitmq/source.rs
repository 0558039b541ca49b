//! `RabbitMQ`.

use std::{collections::BTreeMap, fmt};

use futures_util::{
    FutureExt as _,
    stream::{self, BoxStream, SelectAll, StreamExt as _},
};
use lapin::{
    Connection, ExchangeKind,
    message::Delivery,
    options::{
        BasicAckOptions, BasicConsumeOptions, BasicQosOptions, ExchangeDeclareOptions, QueueBindOptions,
        QueueDeclareOptions,
    },
    types::{AMQPValue, FieldTable, ShortString},
};
use xxhash_rust::xxh3::xxh3_128;

use super::connection::{answered, is_precondition};
use crate::{
    broker::{OUTBOX, PARTITIONS, RabbitBroker, decode, resumable::ResumableFuture},
    event::Envelope,
    transport::{Incoming, Source, SourceError},
};

/// Delivers events from `RabbitMQ` to the runs of one consumer.
///
/// It declares one durable queue for each of the 32 [partitions](crate::partition_of), named `GROUP.0` to `GROUP.31`, with a single
/// active consumer: the broker gives a queue to one run at a time, and to another when that is gone, with everything that was not
/// acknowledged, in order. The first run takes all queues; those that start later take over what it leaves.
///
/// A group gets what is published after its queues were declared. Delete them when the group is given up for good, or they fill.
///
/// ```
/// use outbox_runtime::{RabbitBroker, RabbitSource};
///
/// // It connects when the first delivery is asked for.
/// let source = RabbitSource::new(RabbitBroker::at("amqp://127.0.0.1:5672"), "billing").prefetch(16);
/// ```
#[derive(Debug)]
pub struct RabbitSource {
    queues: Queues,
    link: Option<Link>,
    connecting: ResumableFuture<lapin::Result<Link>>,
}

#[derive(Clone, Debug)]
struct Queues {
    broker: RabbitBroker,
    group: String,
    exchange: String,
    prefetch: u16,
    is_replicated: bool,
}

struct Link {
    connection: Connection,
    /// `None`: the broker has ended one of the subscriptions, because a queue was deleted or its node has gone.
    deliveries: SelectAll<BoxStream<'static, Option<lapin::Result<Delivery>>>>,
}

impl Drop for Link {
    /// Closed before the subscriptions end one by one: else another run would be given a queue without what is unacknowledged here.
    fn drop(&mut self) {
        // Polled once, it has told the connection, which does the rest.
        let _ = self.connection.close(200, "the consumer has stopped".into()).now_or_never();
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

impl RabbitSource {
    /// Reads the exchange `outbox` for this group, whose name has at most 252 bytes.
    pub fn new(broker: RabbitBroker, group: impl Into<String>) -> Self {
        let (group, exchange) = (group.into(), OUTBOX.into());
        let queues = Queues { broker, group, exchange, prefetch: 8, is_replicated: false };
        Self { queues, link: None, connecting: ResumableFuture::default() }
    }

    /// Another exchange.
    pub fn exchange(mut self, name: impl Into<String>) -> Self {
        self.queues.exchange = name.into();
        self
    }

    /// How many events of each queue may be on their way at once; 8 unless told.
    pub fn prefetch(mut self, events: u16) -> Self {
        self.queues.prefetch = events.max(1);
        self
    }

    /// Declares the queues as quorum queues, which the broker keeps on several nodes. To be said from the beginning: a queue keeps its
    /// type.
    pub fn replicated(mut self) -> Self {
        self.queues.is_replicated = true;
        self
    }
}

const DURABLE: QueueDeclareOptions =
    QueueDeclareOptions { passive: false, durable: true, exclusive: false, auto_delete: false, nowait: false };

impl Queues {
    fn queue(&self, partition: u16) -> ShortString {
        ShortString::truncated(format!("{}.{partition}", self.group))
    }

    /// Those of all queues.
    async fn arguments(&self, connection: &Connection) -> lapin::Result<FieldTable> {
        let mut arguments = FieldTable::default();
        arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
        if !self.is_replicated {
            return Ok(arguments);
        }
        arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
        // RabbitMQ 4 deletes what was delivered 20 times, also to runs that were gone before they had read it. It takes -1 for no limit,
        // and RabbitMQ 3 takes that for less than none.
        let mut unlimited = arguments.clone();
        unlimited.insert("x-delivery-limit".into(), AMQPValue::LongInt(i32::MAX));
        // A refusal is the end of the channel.
        let channel = connection.create_channel().await?;
        match answered(channel.queue_declare(self.queue(0), DURABLE, unlimited.clone())).await {
            Ok(_) => {
                channel.close(200, "the queue is there".into()).await?;
                Ok(unlimited)
            }
            Err(error) if is_precondition(&error) => {
                tracing::info!(
                    queue = %self.queue(0),
                    "the queue was declared without `x-delivery-limit`: from RabbitMQ 4 on, events that were delivered 20 times in \
                     vain are deleted, unless a policy sets `delivery-limit` higher"
                );
                Ok(arguments)
            }
            Err(error) => Err(error),
        }
    }

    async fn consume(self) -> lapin::Result<Link> {
        let mut link = Link { connection: self.broker.connect().await?, deliveries: SelectAll::new() };
        let channel = link.connection.create_channel().await?;
        channel.basic_qos(self.prefetch, BasicQosOptions::default()).await?;
        let exchange = ShortString::truncated(&*self.exchange);
        let durable = ExchangeDeclareOptions { durable: true, ..Default::default() };
        channel.exchange_declare(exchange.clone(), ExchangeKind::Direct, durable, FieldTable::default()).await?;
        let arguments = self.arguments(&link.connection).await?;
        for partition in 0..PARTITIONS {
            let name = self.queue(partition);
            let subscribing = async {
                channel.queue_declare(name.clone(), DURABLE, arguments.clone()).await?;
                let key = ShortString::truncated(partition.to_string());
                let (options, none) = (QueueBindOptions::default(), FieldTable::default());
                channel.queue_bind(name.clone(), exchange.clone(), key, options, none).await?;
                let (options, none) = (BasicConsumeOptions::default(), FieldTable::default());
                channel.basic_consume(name.clone(), ShortString::default(), options, none).await
            };
            // A replicated queue without a leader says nothing.
            let deliveries = answered(subscribing).await?;
            link.deliveries.push(deliveries.map(Some).chain(stream::iter([None])).boxed());
        }
        Ok(link)
    }
}

impl Source for RabbitSource {
    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        let link = if let Some(link) = &mut self.link {
            link
        } else {
            let link = self.connecting.end(|| self.queues.clone().consume()).await;
            self.link.insert(link.map_err(SourceError::unavailable)?)
        };
        match link.deliveries.next().await {
            Some(Some(Ok(delivery))) => {
                let (envelope, acker) = (event(&delivery), delivery.acker);
                let done = async move || match acker.ack(BasicAckOptions::default()).await {
                    Ok(_) => Ok(()),
                    Err(error) => Err(SourceError::unavailable(error)),
                };
                Ok(Some(Incoming::new(envelope, done)))
            }
            ended => {
                self.link = None;
                Err(match ended {
                    Some(Some(Err(error))) => SourceError::unavailable(error),
                    _ => SourceError::unavailable("the broker has ended the subscription"),
                })
            }
        }
    }
}

fn event(delivery: &Delivery) -> Envelope {
    let mut attributes = BTreeMap::new();
    let headers = delivery.properties.headers().as_ref();
    for (name, value) in headers.into_iter().flat_map(FieldTable::inner) {
        if let (Some(name), AMQPValue::LongString(value)) = (decode::without("ce-", name.as_str()), value) {
            attributes.insert(name, String::from_utf8_lossy(value.as_bytes()).into_owned());
        }
    }
    let content_type = delivery.properties.content_type().as_ref().map_or("", ShortString::as_str);
    // A message has no place of its own here: two that are the same count as one.
    let place = format!("rabbitmq {:032x} {attributes:?}", xxh3_128(&delivery.data));
    decode::event(attributes, content_type, &delivery.data, &place)
}
