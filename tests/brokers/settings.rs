//! Settings that would break a promise are refused before anything is sent.

use outbox_runtime::{BrokerError, KafkaPublisher, KafkaSource, rdkafka::ClientConfig};

fn kafka(name: &str, value: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", "127.0.0.1:1").set(name, value);
    config
}

#[test]
fn a_kafka_producer_that_could_lose_events_is_refused() {
    for (name, value) in [
        ("acks", "0"),
        ("acks", "1"),
        ("request.required.acks", "1"),
        ("enable.idempotence", "false"),
        ("message.timeout.ms", "0"),
    ] {
        let refused = KafkaPublisher::new(kafka(name, value));
        assert!(matches!(refused, Err(BrokerError::InvalidSetting { .. })), "{name}={value}: {refused:?}");
    }
    assert!(KafkaPublisher::new(kafka("acks", "all")).is_ok());
    assert!(matches!(KafkaPublisher::new(kafka("no.such.thing", "1")), Err(BrokerError::Client { .. })));
}

#[tokio::test]
async fn a_kafka_consumer_that_would_skip_events_is_refused() {
    for value in ["latest", "error"] {
        let refused = KafkaSource::subscribe(kafka("auto.offset.reset", value), "billing", &["outbox"]);
        assert!(
            matches!(refused, Err(BrokerError::InvalidSetting { name: "auto.offset.reset", .. })),
            "{value}: {refused:?}"
        );
    }
}
