//! Readiness before and after a source first connects.

use outbox_brokers::{
    KafkaSource, NatsSource, RabbitConnector, RabbitSource, RedisSource, async_nats::ConnectOptions,
    rdkafka::ClientConfig, redis::Client,
};
use outbox_runtime::{Envelope, ServiceBuilder, prelude::*, testing::conformance::Broker as _};

use super::adapters::{Kafka, Nats, Rabbit, Redis};
use crate::{
    consumer::fixture::{until, within},
    support::{Kind, TestDb},
};

async fn accept(_: Envelope, _: Delivery, _: &Tx) -> Result<(), HandlerError> {
    Ok(())
}

async fn assert_readiness(source: impl Source + 'static, is_reachable: bool) {
    let db = TestDb::new(Kind::Sqlite).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(accept);
    let mut status = consumer.status();
    let service = within(ServiceBuilder::default().add_consumer(consumer, source).start()).await.unwrap();
    if is_reachable {
        until(&mut status, |status| status.health().ready).await;
    } else {
        let health = service.status().health();
        assert!(health.live && !health.ready, "{health:?}");
    }
    within(service.stop()).await.unwrap();
}

#[tokio::test]
async fn source_that_never_connected_is_not_ready() {
    assert_readiness(RabbitSource::new(RabbitConnector::new("amqp://127.0.0.1:1")), false).await;
    assert_readiness(RedisSource::new(Client::open("redis://127.0.0.1:1").unwrap()), false).await;
    let nats = ConnectOptions::new().retry_on_initial_connect().connect("127.0.0.1:1").await.unwrap();
    assert_readiness(NatsSource::new(nats), false).await;
    let mut kafka = ClientConfig::new();
    kafka.set("bootstrap.servers", "127.0.0.1:1");
    assert_readiness(KafkaSource::new(kafka, &["outbox"]).unwrap(), false).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn idle_kafka_source_becomes_ready() {
    let broker = Kafka::start().await;
    assert_readiness(broker.source("billing").await.unwrap(), true).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn idle_nats_source_becomes_ready() {
    let broker = Nats::start().await;
    assert_readiness(broker.source("billing").await.unwrap(), true).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn idle_rabbitmq_source_becomes_ready() {
    let broker = Rabbit::start().await;
    assert_readiness(broker.source("billing").await.unwrap(), true).await;
    broker.clean().await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn idle_redis_source_becomes_ready() {
    let broker = Redis::start().await;
    assert_readiness(broker.source("billing").await.unwrap(), true).await;
}
