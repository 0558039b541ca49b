//! Reads the messages stored by each broker through its native client, bypassing the library's sources.

use std::{collections::HashMap, time::Duration};

use outbox_brokers::{
    PARTITIONS, async_nats,
    lapin::{
        Channel, Connection, ConnectionProperties, ExchangeKind,
        options::{BasicGetOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions},
        types::{AMQPValue, FieldTable},
    },
    rdkafka::{
        Message as _, Offset, TopicPartitionList,
        consumer::{BaseConsumer, Consumer as _},
        message::{BorrowedMessage, Headers as _},
    },
    redis,
};
use outbox_test_support::TestDb;
use sea_orm::{ConnectionTrait as _, Statement};
use uuid::Uuid;

use crate::brokers::adapters::{Kafka, Nats, Rabbit, Redis};

/// Aggregate ID and sequence of each message. The messages of an aggregate are in the broker's order.
pub type Journal = Vec<(String, i64)>;

const TIMEOUT: Duration = Duration::from_secs(10);

/// A subscription to the database transport that has no consumer, so the feed keeps every batch.
pub const SUBSCRIPTION: &str = "journal";

pub async fn read_database(db: &TestDb) -> Journal {
    let sql = "SELECT event_ids FROM outbox_feed ORDER BY first_position";
    let batches = db.conn.query_all_raw(Statement::from_string(db.conn.get_database_backend(), sql)).await.unwrap();
    let ids: Vec<u8> = batches.iter().flat_map(|row| row.try_get_by_index::<Vec<u8>>(0).unwrap()).collect();
    let events = db.log().await.into_iter();
    let log: HashMap<Uuid, _> =
        events.map(|event| (event.event_id.parse().unwrap(), (event.aggregate_id, event.sequence))).collect();
    // The checker counts an ID that is not in the log as a phantom.
    let find = |id: Uuid| log.get(&id).cloned().unwrap_or_else(|| (id.to_string(), 1));
    ids.chunks(16).map(|id| find(Uuid::from_slice(id).unwrap())).collect()
}

pub async fn read_nats(nats: &Nats) -> Journal {
    let stream = async_nats::jetstream::new(nats.client().await).get_stream("outbox").await.unwrap();
    let last = stream.get_info().await.unwrap().state.last_sequence;
    let mut journal = Vec::new();
    for sequence in 1..=last {
        let message = stream.get_raw_message(sequence).await.unwrap();
        let header = |name: &str| message.headers.get(name).unwrap().as_str().to_owned();
        journal.push((header("ce-subject"), header("ce-sequence").parse().unwrap()));
    }
    journal
}

pub async fn read_kafka(kafka: &Kafka) -> Journal {
    let mut config = kafka.config();
    config.set("group.id", "journal");
    let topic = kafka.topic().to_owned();
    tokio::task::spawn_blocking(move || {
        let consumer: BaseConsumer = config.create().unwrap();
        let mut list = TopicPartitionList::new();
        let mut message_count = 0;
        for partition in 0..3 {
            list.add_partition_offset(&topic, partition, Offset::Beginning).unwrap();
            message_count += consumer.fetch_watermarks(&topic, partition, TIMEOUT).unwrap().1;
        }
        consumer.assign(&list).unwrap();
        let read = |message: BorrowedMessage<'_>| {
            let headers = message.headers().unwrap();
            let header = |name: &str| {
                let header = headers.iter().find(|header| header.key == name).unwrap();
                String::from_utf8(header.value.unwrap().to_vec()).unwrap()
            };
            (header("ce_subject"), header("ce_sequence").parse().unwrap())
        };
        let mut journal: Journal = (0..message_count)
            .map(|_| read(consumer.poll(TIMEOUT).expect("timed out before reaching the high watermark").unwrap()))
            .collect();
        // The reported high watermark may lag behind the last message.
        while let Some(message) = consumer.poll(Duration::from_secs(1)) {
            journal.push(read(message.unwrap()));
        }
        journal
    })
    .await
    .unwrap()
}

pub async fn read_redis(redis: &Redis) -> Journal {
    let mut connection = redis.connection().await;
    let mut journal = Vec::new();
    for partition in 0..PARTITIONS {
        let name = format!("{{outbox}}:{partition}");
        let messages: Vec<(String, HashMap<String, String>)> =
            redis::cmd("XRANGE").arg(name).arg("-").arg("+").query_async(&mut connection).await.unwrap();
        for (_, fields) in messages {
            journal.push((fields["ce_subject"].clone(), fields["ce_sequence"].parse().unwrap()));
        }
    }
    journal
}

async fn channel(rabbit: &Rabbit) -> (Connection, Channel) {
    let connection = Connection::connect(&rabbit.address(), ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    (connection, channel)
}

fn queue(rabbit: &Rabbit) -> String {
    format!("{}.journal", rabbit.exchange())
}

/// Binds a queue that receives a copy of every message.
///
/// This makes every message routable, so the consumer's queues are declared here too. Otherwise they would miss
/// messages published before the consumer starts.
pub async fn bind(rabbit: &Rabbit) {
    let (_connection, channel) = channel(rabbit).await;
    let durable = ExchangeDeclareOptions { durable: true, ..Default::default() };
    channel
        .exchange_declare(rabbit.exchange().into(), ExchangeKind::Direct, durable, FieldTable::default())
        .await
        .unwrap();
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare(queue(rabbit).as_str().into(), durable, FieldTable::default()).await.unwrap();
    let mut arguments = FieldTable::default();
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    for partition in 0..PARTITIONS {
        let consumer_queue = format!("{}.{partition}", rabbit.exchange());
        let key = partition.to_string();
        channel.queue_declare(consumer_queue.as_str().into(), durable, arguments.clone()).await.unwrap();
        for queue in [&consumer_queue, &queue(rabbit)] {
            let options = QueueBindOptions::default();
            let no_arguments = FieldTable::default();
            let exchange = rabbit.exchange().into();
            channel
                .queue_bind(queue.as_str().into(), exchange, key.as_str().into(), options, no_arguments)
                .await
                .unwrap();
        }
    }
}

pub async fn unbind(rabbit: &Rabbit) {
    let (_connection, channel) = channel(rabbit).await;
    channel.queue_delete(queue(rabbit).as_str().into(), QueueDeleteOptions::default()).await.unwrap();
}

pub async fn read_rabbit(rabbit: &Rabbit) -> Journal {
    let (_connection, channel) = channel(rabbit).await;
    let mut journal = Vec::new();
    let options = BasicGetOptions { no_ack: true };
    while let Some(message) = channel.basic_get(queue(rabbit).as_str().into(), options).await.unwrap() {
        let headers = message.properties.headers().as_ref().unwrap().inner();
        let header = |name: &str| match headers.get(name).unwrap() {
            AMQPValue::LongString(value) => String::from_utf8(value.as_bytes().to_vec()).unwrap(),
            other => panic!("{other:?}"),
        };
        journal.push((header("ce-subject"), header("ce-sequence").parse().unwrap()));
    }
    journal
}
