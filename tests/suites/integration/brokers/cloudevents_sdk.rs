//! Checks that the official CloudEvents SDK for Python can parse published messages.

use std::{
    collections::BTreeMap,
    io::Write as _,
    process::{Command, Stdio},
};

use outbox_brokers::{
    HttpPublisher,
    lapin::{
        Connection, ConnectionProperties,
        options::{BasicAckOptions, BasicGetOptions},
        types::AMQPValue,
    },
    rdkafka::{
        Message as _,
        consumer::{BaseConsumer, Consumer as _},
        message::Headers as _,
    },
};
use outbox_runtime::{Envelope, event::CloudEvents, testing::conformance::Broker as _, transport::Publisher as _};
use outbox_test_support::consumer::event;
use serde_json::{Value, json};

use super::{
    adapters::{Kafka, Rabbit},
    http::Receiver,
};

fn parse_with_sdk(message: &Value) -> (BTreeMap<String, String>, Value) {
    let python = std::env::var("OUTBOX_TEST_PYTHON").expect("`tests/run` installs the SDK");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/suites/integration/brokers/read_by_sdk.py");
    let mut sdk = Command::new("python3");
    let sdk = sdk.arg(script).env("PYTHONPATH", python).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut sdk = sdk.spawn().unwrap();
    sdk.stdin.take().unwrap().write_all(message.to_string().as_bytes()).unwrap();
    let output = sdk.wait_with_output().unwrap();
    assert!(output.status.success(), "the SDK rejected {message:#}");
    let parsed: Value = serde_json::from_slice(&output.stdout).unwrap();
    (serde_json::from_value(parsed["attributes"].clone()).unwrap(), parsed["data"].clone())
}

/// Returns an event whose subject contains spaces, non-ASCII and reserved characters.
fn event_needing_escaping() -> Envelope {
    let mut event = event("ä 1/2 100%", 7);
    event
        .context
        .headers
        .insert("traceparent".into(), "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".into());
    event
}

fn assert_matches_event(event: &Envelope, (attributes, data): &(BTreeMap<String, String>, Value)) {
    let expected = [
        ("id", event.context.event_id.to_string()),
        ("source", "urn:outbox:ledger".into()),
        ("specversion", "1.0".into()),
        ("type", "ledger.added".into()),
        ("subject", "ä 1/2 100%".into()),
        ("aggregatetype", "ledger".into()),
        ("sequence", "0000000000000000007".into()),
        ("schemaversion", "1".into()),
        ("traceparent", event.context.headers["traceparent"].clone()),
    ];
    for (name, value) in expected {
        assert_eq!(attributes.get(name), Some(&value), "{name} in {attributes:#?}");
    }
    assert_eq!(*data, json!({ "amount": 7 }));
}

#[tokio::test]
#[ignore = "requires the CloudEvents SDK"]
async fn sdk_parses_binary_and_structured_http_requests() {
    let receiver = Receiver::start().await;
    for format in [CloudEvents::default(), CloudEvents::default().structured()] {
        let event = event_needing_escaping();
        HttpPublisher::new(receiver.url()).unwrap().format(format).publish(&event).await.unwrap();
        let request = receiver.take();
        assert_eq!(request.headers["traceparent"], event.context.headers["traceparent"]);
        assert_matches_event(
            &event,
            &parse_with_sdk(&json!({ "binding": "http", "headers": request.headers, "body": request.body })),
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires the CloudEvents SDK"]
async fn sdk_parses_kafka_message() {
    let kafka = Kafka::start().await;
    let publisher = kafka.publisher().await.unwrap();
    let event = event_needing_escaping();
    publisher.publish(&event).await.unwrap();
    let mut config = kafka.config();
    config.set("group.id", "sdk").set("auto.offset.reset", "earliest");
    let consumer: BaseConsumer = config.create().unwrap();
    let mut partitions = outbox_brokers::rdkafka::TopicPartitionList::new();
    for partition in 0..3 {
        partitions.add_partition(kafka.topic(), partition);
    }
    consumer.assign(&partitions).unwrap();
    let parsed = tokio::task::spawn_blocking(move || {
        let message = consumer.iter().find_map(Result::ok).unwrap();
        let text = |bytes: Option<&[u8]>| String::from_utf8(bytes.unwrap().to_vec()).unwrap();
        let headers = message.headers().unwrap().iter();
        let headers: BTreeMap<String, String> =
            headers.map(|header| (header.key.to_owned(), text(header.value))).collect();
        assert_eq!(headers["traceparent"], headers["ce_traceparent"]);
        let key = text(message.key());
        let body = text(message.payload());
        parse_with_sdk(&json!({ "binding": "kafka", "headers": headers, "key": key, "body": body }))
    });
    assert_matches_event(&event, &parsed.await.unwrap());
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires the CloudEvents SDK"]
async fn sdk_parses_rabbitmq_message() {
    let rabbit = Rabbit::start().await;
    // The source declares the queues when it is first polled.
    let mut source = rabbit.source("sdk").await.unwrap();
    let publisher = rabbit.publisher().await.unwrap();
    let event = event_needing_escaping();
    let connecting = outbox_runtime::transport::Source::next(&mut source);
    let publishing = async { while publisher.publish(&event).await.is_err() {} };
    tokio::select! {
        incoming = connecting => drop(incoming.unwrap()),
        () = async { publishing.await; std::future::pending::<()>().await } => {}
    }
    drop(source);
    let connection = Connection::connect(&rabbit.address(), ConnectionProperties::default()).await.unwrap();
    let channel = connection.create_channel().await.unwrap();
    let queue = format!("{}.{}", rabbit.exchange(), outbox_brokers::partition_of(&event.context.aggregate_id));
    let message = loop {
        // The broker requeues the message once it detects that the source has disconnected.
        if let Some(message) = channel.basic_get(queue.as_str().into(), BasicGetOptions::default()).await.unwrap() {
            break message;
        }
    };
    message.acker.ack(BasicAckOptions::default()).await.unwrap();
    let text = |value: &AMQPValue| match value {
        AMQPValue::LongString(value) => String::from_utf8(value.as_bytes().to_vec()).unwrap(),
        other => panic!("{other:?}"),
    };
    let headers = message.properties.headers().as_ref().unwrap().inner().iter();
    let mut headers: BTreeMap<String, String> = headers.map(|(name, value)| (name.to_string(), text(value))).collect();
    assert_eq!(headers["traceparent"], headers["ce-traceparent"]);
    headers.insert("content-type".into(), message.properties.content_type().as_ref().unwrap().to_string());
    let body = String::from_utf8(message.data.clone()).unwrap();
    let parsed = parse_with_sdk(&json!({ "binding": "rabbitmq", "headers": headers, "body": body }));
    rabbit.clean().await;
    assert_matches_event(&event, &parsed);
}
