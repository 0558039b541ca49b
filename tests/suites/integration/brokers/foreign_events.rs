//! Consumes messages made by the official CloudEvents SDK for Python, from destinations without partitions.

use std::{collections::BTreeMap, process::Command, time::Duration};

use outbox_brokers::{
    async_nats::{HeaderMap, jetstream},
    lapin::{
        BasicProperties, Connection, ConnectionProperties,
        options::{BasicPublishOptions, ExchangeDeleteOptions, QueueDeclareOptions, QueueDeleteOptions},
        types::{AMQPValue, FieldTable},
    },
    rdkafka::{
        message::{Header, OwnedHeaders},
        producer::{FutureProducer, FutureRecord},
    },
    redis,
};
use outbox_runtime::{
    Delivery, DomainEvent, Tx,
    admin::repair::{self, Target},
    event::UNREADABLE_EVENT,
    testing::conformance::Broker as _,
    transport::{Source, SourceError},
};
use outbox_test_support::{ConsumerBuilderExt as _, Kind, TestDb, consumer::until, wait::within};
use schemars::JsonSchema;
use sea_orm::{ConnectionTrait as _, sea_query::Query};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    from_beginning,
};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "foreign.reading", version = 1, formerly = "com.example:reading/v1")]
struct Reading {
    value: Option<i64>,
    data: Option<String>,
    data_base64: Option<String>,
}

/// The headers that tracing instrumentation adds to every message.
const TRACE: [(&str, &str); 2] =
    [("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"), ("tracestate", "a=1,b=2")];

#[derive(Deserialize)]
struct Message {
    headers: BTreeMap<String, Value>,
    body: Vec<u8>,
}

fn sdk_messages(binding: &str) -> Vec<Message> {
    let python = std::env::var("OUTBOX_TEST_PYTHON").expect("`tests/run` installs the SDK");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/integration/brokers/write_by_sdk.py");
    let output = Command::new("python3").args([script, binding]).env("PYTHONPATH", python).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let mut messages: Vec<Message> = serde_json::from_slice(&output.stdout).unwrap();
    for message in &mut messages {
        message.headers.extend(TRACE.map(|(name, value)| (name.to_owned(), json!(value))));
    }
    messages
}

async fn record(reading: Reading, delivery: Delivery, tx: &Tx) -> anyhow::Result<()> {
    let headers = delivery.headers();
    let is_traced = TRACE.iter().all(|(name, value)| headers.get(*name).is_some_and(|found| found == value));
    let mark = if is_traced { "" } else { " without its trace context" };
    let subject = delivery.aggregate_id();
    let data = json!([reading.value, reading.data, reading.data_base64]);
    let line = format!("{} {} ({subject}) {data}{mark}", headers["id"], headers["source"]);
    tx.execute(Query::insert().into_table("readings").columns(["line"]).values([line.into()])?).await?;
    Ok(())
}

async fn assert_consumed(source: impl Source) {
    let db = TestDb::new(Kind::Sqlite).await;
    db.run("CREATE TABLE readings (line text NOT NULL)").await;
    let consumer = from_beginning(db.conn.clone(), "readings").accept_foreign_events(true).on(record);
    let mut status = consumer.status();
    let done = until(&mut status, |s| s.applied + s.duplicates + s.unhandled + s.quarantined >= 13);
    consumer.run_until(source, done).await.unwrap();

    let mut expected = vec!["A234-1234-1234 /both () [1,null,null]".to_owned()];
    for mode in ["binary", "structured"] {
        let lines = [
            "json (ä 100%) [2,null,null]",
            "empty () [null,null,null]",
            r#"text () [null,"12",null]"#,
            r#"bytes () [null,null,"/wA="]"#,
        ];
        expected.extend(lines.map(|line| format!("A234-1234-1234 /{mode}/{line}")));
    }
    expected.sort();
    assert_eq!(db.texts("SELECT line FROM readings ORDER BY line").await, expected);
    assert_eq!(status.borrow().unhandled, 2);
    let stuck = repair::list(&db.conn, Target::Consumer("readings"), None, 10).await.unwrap();
    assert_eq!(stuck.len(), 1);
    assert_eq!(stuck[0].event_type, UNREADABLE_EVENT);
    let stored = repair::envelope(&db.conn, Target::Consumer("readings"), stuck[0].event_id).await.unwrap().unwrap();
    assert_eq!(stored.payload["body"], json!({ "bytes": [b'{', 0xff] }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires the CloudEvents SDK"]
async fn sdk_events_are_applied_once_from_kafka() {
    let kafka = Kafka::start().await;
    let producer: FutureProducer = kafka.config().create().unwrap();
    for message in sdk_messages("kafka") {
        let mut headers = OwnedHeaders::new();
        for (key, value) in &message.headers {
            headers = headers.insert(Header { key, value: value.as_str() });
        }
        let record = FutureRecord::to(kafka.topic()).key("key").payload(&message.body).headers(headers);
        producer.send(record, Duration::from_secs(30)).await.unwrap();
    }
    assert_consumed(kafka.source("readings").await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires the CloudEvents SDK"]
async fn sdk_events_are_applied_once_from_nats() {
    let nats = Nats::start().await;
    let context = jetstream::new(nats.client().await);
    let stream =
        jetstream::stream::Config { name: "SENSORS".into(), subjects: vec!["sensors.>".into()], ..Default::default() };
    context.create_stream(stream).await.unwrap();
    // The SDK has no NATS binding, whose headers are those of HTTP.
    for message in sdk_messages("http") {
        let mut headers = HeaderMap::new();
        for (name, value) in &message.headers {
            headers.insert(name.as_str(), value.as_str().unwrap());
        }
        context.publish_with_headers("sensors.hall", headers, message.body.into()).await.unwrap().await.unwrap();
    }
    let source = nats.source("readings").await.unwrap().ack_wait(Duration::from_mins(2));
    assert_consumed(source.plain_subject("SENSORS", "sensors.*")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires the CloudEvents SDK"]
async fn sdk_events_are_applied_once_from_rabbitmq() {
    let rabbit = Rabbit::start().await;
    let connection = Connection::connect(&rabbit.address(), ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    for binding in ["rabbitmq", "amqp"] {
        let queue = format!("{}-{binding}", rabbit.exchange());
        let durable = QueueDeclareOptions { durable: true, ..Default::default() };
        channel.queue_declare(queue.as_str().into(), durable, FieldTable::default()).await.unwrap();
        for message in sdk_messages(binding) {
            let mut properties = BasicProperties::default();
            let mut headers = FieldTable::default();
            for (name, value) in &message.headers {
                if name == "content-type" {
                    properties = properties.with_content_type(value.as_str().unwrap().into());
                } else if let Some(text) = value.as_str() {
                    headers.insert(name.as_str().into(), AMQPValue::LongString(text.into()));
                } else {
                    headers.insert(name.as_str().into(), AMQPValue::LongLongInt(value.as_i64().unwrap()));
                }
            }
            let options = BasicPublishOptions::default();
            let properties = properties.with_headers(headers);
            let sent = channel.basic_publish("".into(), queue.as_str().into(), options, &message.body, properties);
            sent.await.unwrap().await.unwrap();
        }
        assert_consumed(rabbit.source("readings").await.unwrap().plain_queue(&queue)).await;

        // Two consumers would each receive only some of the messages.
        let db = TestDb::new(Kind::Sqlite).await;
        let other = from_beginning(db.conn.clone(), "search").accept_foreign_events(true).on(record);
        let error = within(other.run(rabbit.source("search").await.unwrap().plain_queue(&queue))).await.unwrap_err();
        let error = format!("{:#}", anyhow::Error::from(error));
        let exchange = format!("{queue}.reader");
        assert!(error.contains(&format!("delete the exchange `{exchange}`")), "{error}");
        channel.exchange_delete(exchange.as_str().into(), ExchangeDeleteOptions::default()).await.unwrap();
        channel.queue_delete(queue.as_str().into(), QueueDeleteOptions::default()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires the CloudEvents SDK"]
async fn sdk_events_are_applied_once_from_redis() {
    let server = Redis::start().await;
    let mut connection = server.connection().await;
    // Redis has no binding, so the fields are named like Kafka's headers.
    for message in sdk_messages("kafka") {
        let mut add = redis::cmd("XADD");
        add.arg("sensors:hall").arg("*").arg("data").arg(message.body.as_slice());
        for (name, value) in &message.headers {
            add.arg(name).arg(value.as_str().unwrap());
        }
        add.query_async::<()>(&mut connection).await.unwrap();
    }
    assert_consumed(server.source("readings").await.unwrap().plain_stream("sensors:hall")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn nats_group_cannot_change_its_subject() {
    let nats = Nats::start().await;
    let context = jetstream::new(nats.client().await);
    let config = jetstream::stream::Config { name: "S".into(), subjects: vec!["s.>".into()], ..Default::default() };
    let stream = context.create_stream(config).await.unwrap();
    context.publish("s.a.0", "{}".into()).await.unwrap().await.unwrap();
    let source = async || nats.source("g").await.unwrap();
    for (name, mut first, mut second) in [
        ("g", source().await.plain_subject("S", "s.a.0"), source().await.plain_subject("S", "s.>")),
        ("g-0", source().await.stream("S", "s.a"), source().await.stream("S", "s.b")),
    ] {
        assert!(within(first.next()).await.unwrap().is_some());
        assert!(matches!(within(second.next()).await, Err(SourceError::Fatal { .. })));
        assert_eq!(stream.consumer_info(name).await.unwrap().config.filter_subject, "s.a.0");
    }
}
