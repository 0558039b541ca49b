//! Validation of client settings, and timeouts during setup.

use std::{sync::Arc, time::Duration};

use outbox_brokers::{
    BrokerError, KafkaPublisher, KafkaSource, RabbitConnector, RabbitSource,
    lapin::{Connection, ConnectionProperties},
    rdkafka::ClientConfig,
};
use outbox_runtime::transport::{ConsumerInfo, Source as _, SourceError};
use outbox_test_support::{
    database::server_address,
    network::{Link, LinkState},
};
use tokio::time::timeout;

fn kafka(name: &str, value: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", "127.0.0.1:1").set(name, value);
    config
}

#[test]
fn kafka_publisher_rejects_settings_that_could_lose_events() {
    for (name, value) in [
        ("acks", "0"),
        ("acks", "1"),
        ("request.required.acks", "1"),
        ("enable.idempotence", "false"),
        ("message.timeout.ms", "0"),
    ] {
        let result = KafkaPublisher::new(kafka(name, value));
        assert!(matches!(result, Err(BrokerError::InvalidConfig { .. })), "{name}={value}: {result:?}");
    }
    assert!(KafkaPublisher::new(kafka("acks", "all")).is_ok());
    assert!(matches!(KafkaPublisher::new(kafka("no.such.thing", "1")), Err(BrokerError::Client { .. })));
}

#[tokio::test]
async fn kafka_source_rejects_settings_that_could_skip_events() {
    for value in ["latest", "error"] {
        let result = KafkaSource::new(kafka("auto.offset.reset", value), &["outbox"]);
        assert!(
            matches!(result, Err(BrokerError::InvalidConfig { name: "auto.offset.reset", .. })),
            "{value}: {result:?}"
        );
    }
}

#[tokio::test]
async fn kafka_source_accepts_long_session_timeout() {
    let mut source = KafkaSource::new(kafka("session.timeout.ms", "120000"), &["outbox"]).unwrap();
    let error = source.connect(&ConsumerInfo::new("billing")).await.unwrap_err();
    assert!(matches!(error, SourceError::Unavailable { .. }), "{error:?}");
}

#[tokio::test]
async fn source_without_a_valid_group_fails() {
    let result = KafkaSource::new(kafka("group.id", "mail"), &["outbox"]);
    assert!(matches!(result, Err(BrokerError::InvalidConfig { name: "group.id", .. })), "{result:?}");
    let mut unconnected = RabbitSource::new(RabbitConnector::new("amqp://127.0.0.1:1"));
    assert!(matches!(unconnected.next().await, Err(SourceError::Fatal { .. })));
    let options = outbox_brokers::async_nats::ConnectOptions::new().retry_on_initial_connect();
    let mut nats = outbox_brokers::NatsSource::new(options.connect("127.0.0.1:1").await.unwrap());
    assert!(matches!(nats.connect(&ConsumerInfo::new("billing.v2")).await, Err(SourceError::Fatal { .. })));
}

#[tokio::test]
async fn rabbitmq_source_rejects_long_names() {
    for (group, exchange, is_fatal) in [(246, 255, false), (247, 255, true), (246, 256, true)] {
        let connector = RabbitConnector::new("amqp://127.0.0.1:1");
        let mut source = RabbitSource::new(connector).group("g".repeat(group)).exchange("e".repeat(exchange));
        let error = source.next().await.unwrap_err();
        assert_eq!(matches!(error, SourceError::Fatal { .. }), is_fatal, "{group}, {exchange}: {error:?}");
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rabbitmq_source_times_out_if_server_stalls_after_connecting() {
    let link = Arc::new(Link::to(server_address("OUTBOX_TEST_RABBITMQ")).await);
    let connector = RabbitConnector::from_fn(move || {
        let link = Arc::clone(&link);
        async move {
            let uri = format!("amqp://guest:guest@{}", link.address);
            let connection = Connection::connect(&uri, ConnectionProperties::default()).await;
            link.set_state(LinkState::Silent).await;
            connection
        }
    });
    let mut source = RabbitSource::new(connector).group("stalled");
    let error = timeout(Duration::from_secs(45), source.next()).await.unwrap().unwrap_err();
    assert!(format!("{error:?}").contains("TimedOut"), "{error:?}");
}
