//! Readiness before and after a source first connects.

use outbox_brokers::{
    KafkaSource, KafkaTransport, NatsSource, NatsTransport, RabbitConnector, RabbitSource, RabbitTransport,
    RedisSource, RedisTransport,
    async_nats::{ConnectOptions, jetstream::stream::Config},
    rdkafka::ClientConfig,
    redis::Client,
};
use outbox_runtime::{Envelope, ServiceBuilder, prelude::*, testing::conformance::Broker as _};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::until,
    fixtures::order::{self, Order},
    wait::within,
};

use super::adapters::{Kafka, Nats, Rabbit, Redis};
use crate::brokers::server::{Server, Software};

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
        let health = status.borrow().health();
        assert!(health.live && !health.ready, "{health:?}");
    }
    within(service.stop()).await.unwrap();
}

#[stage(extended)]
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

/// Starts a service whose broker is down, and saves an event.
async fn start_during_outage(db: &TestDb, transport: impl Transport + 'static) -> Service {
    db.create_table(order::Entity).await;
    let builder =
        Service::builder(db.conn.clone()).transport(transport).consumer("billing", |consumer| consumer.on(accept));
    let service = within(builder.start()).await.unwrap();
    let health = service.status().health();
    assert!(health.live && health.ready && health.reason.is_some(), "{health:?}");
    Order::place(1).save(&db.conn).await.unwrap();
    service
}

async fn assert_starts_and_stops(transport: impl Transport + 'static) {
    let db = TestDb::new(Kind::Sqlite).await;
    let service = start_during_outage(&db, transport).await;
    within(service.stop()).await.unwrap();
    assert_eq!(db.rows("outbox_pending").await, 1);
}

/// Returns the transport that the guide shows.
async fn nats_transport(port: u16) -> NatsTransport {
    let nats = NatsTransport::connect(&format!("nats://127.0.0.1:{port}"), ConnectOptions::new()).await.unwrap();
    nats.create_stream(Config { num_replicas: 1, ..Config::default() })
}

#[stage(extended)]
#[tokio::test]
async fn service_starts_while_its_broker_is_down() {
    assert_starts_and_stops(nats_transport(1).await).await;
    let rabbit = RabbitTransport::new(RabbitConnector::new("amqp://127.0.0.1:1"));
    assert_starts_and_stops(rabbit.map_source(RabbitSource::quorum_queues)).await;
    let redis = RedisTransport::new(Client::open("redis://127.0.0.1:1").unwrap());
    assert_starts_and_stops(redis.map_publisher(|publisher| publisher.min_replicas(1))).await;
    let mut kafka = ClientConfig::new();
    kafka.set("bootstrap.servers", "127.0.0.1:1");
    assert_starts_and_stops(KafkaTransport::new(kafka)).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn service_creates_its_stream_and_delivers_once_nats_is_up() {
    let db = TestDb::new(Kind::Sqlite).await;
    let server = Server::start(Software::Nats).await;
    server.kill().await;
    let service = start_during_outage(&db, nats_transport(server.port).await.stream("shop")).await;
    server.restart().await;
    until(&mut service.status().consumer("billing").unwrap(), |status| status.applied == 1).await;
    within(service.stop()).await.unwrap();
}
