//! Client settings that would break a delivery guarantee are rejected at construction.

use outbox_runtime::{BrokerError, KafkaPublisher, KafkaSource, rdkafka::ClientConfig};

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
        let result = KafkaSource::subscribe(kafka("auto.offset.reset", value), "billing", &["outbox"]);
        assert!(
            matches!(result, Err(BrokerError::InvalidConfig { name: "auto.offset.reset", .. })),
            "{value}: {result:?}"
        );
    }
}
