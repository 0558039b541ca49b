//! Kafka's compression codecs.

use std::time::Duration;

use outbox_brokers::KafkaPublisher;
use outbox_runtime::{
    Envelope,
    testing::conformance::Broker as _,
    transport::{Publisher as _, Source as _},
};
use outbox_test_support::consumer::event;
use serde_json::json;
use tokio::time::timeout;

use super::adapters::Kafka;

/// By default, a broker delivers each batch exactly as the producer compressed it.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn kafka_supports_all_standard_codecs() {
    let kafka = Kafka::start().await;
    let mut source = kafka.source("billing").await.unwrap();
    for codec in ["gzip", "snappy", "lz4", "zstd"] {
        // librdkafka sends a batch uncompressed unless compression makes it smaller.
        let mut sent = Envelope::new("ledger.noted", 1, json!({ "note": codec.repeat(1_000) }));
        sent.context = event(codec, 1).context;
        let mut config = kafka.config();
        config.set("compression.type", codec);
        KafkaPublisher::new(config).unwrap().fixed_topic(kafka.topic()).publish(&sent).await.unwrap();
        let received = timeout(Duration::from_secs(90), source.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(received.envelope().payload, sent.payload, "{codec}");
    }
}
