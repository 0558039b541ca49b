//! The lag that sources report, and their detection of dropped messages.

use std::time::Duration;

use outbox_brokers::{PARTITIONS, async_nats::jetstream, redis};
use outbox_runtime::{
    testing::conformance::Broker,
    transport::{ConsumerInfo, DatabaseBus, Lag, Publisher as _, Source},
};

use super::adapters::{Kafka, Nats, Rabbit, Redis};
use crate::{
    bus::fixture::append,
    consumer::fixture::{event, within},
    support::TestDb,
};

async fn connect<B: Broker>(broker: &B) -> B::Source {
    let mut source = broker.source("billing").await.unwrap();
    within(source.connect(&ConsumerInfo::new("billing"))).await.unwrap();
    source
}

async fn publish(broker: &impl Broker, events: i64) {
    let publisher = broker.publisher().await.unwrap();
    for sequence in 1..=events {
        within(publisher.publish(&event("a", sequence))).await.unwrap();
    }
}

async fn until_lag(source: &impl Source, events: u64, has_lost_messages: bool) {
    within(async {
        while source.lag().unwrap().await.ok() != Some(Lag::new(events, has_lost_messages)) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

async fn drain(source: &mut impl Source, events: usize) {
    for _ in 0..events {
        within(source.next()).await.unwrap().unwrap().acknowledge().await.unwrap();
    }
    until_lag(&*source, 0, false).await;
}

/// `prefetched` is the number of messages that the broker does not count.
async fn assert_lag(broker: &impl Broker, prefetched: u64) {
    let mut source = connect(broker).await;
    publish(broker, 20).await;
    until_lag(&source, 20 - prefetched, false).await;
    drain(&mut source, 20).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn kafka_reports_its_lag() {
    assert_lag(&Kafka::start().await, 0).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn rabbitmq_reports_its_lag() {
    let broker = Rabbit::start().await;
    assert_lag(&broker, 16).await;
    broker.clean().await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn rabbitmq_reports_a_backlog_that_it_prefetches_when_connecting() {
    let broker = Rabbit::start().await;
    connect(&broker).await.disconnect().await;
    publish(&broker, 3).await;
    let mut source = connect(&broker).await;
    until_lag(&source, 3, false).await;
    drain(&mut source, 3).await;
    broker.clean().await;
}

#[stage(kafka)]
#[tokio::test]
async fn missing_kafka_topic_has_no_lag() {
    let kafka = Kafka::start().await;
    let missing = || Kafka::at(&format!("{}-missing", kafka.destination()));
    for broker in [missing(), missing().subscribing()] {
        until_lag(&connect(&broker).await, 0, false).await;
    }
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn nats_reports_its_lag_and_dropped_messages() {
    let broker = Nats::start().await;
    let context = jetstream::new(broker.client().await);
    let mut config = context.get_stream("outbox").await.unwrap().cached_info().config.clone();
    config.max_messages = 2;
    context.update_stream(config).await.unwrap();
    drop(connect(&broker).await);
    publish(&broker, 20).await;
    let mut source = connect(&broker).await;
    until_lag(&source, 2, true).await;
    drain(&mut source, 2).await;
}

#[tokio::test]
#[ignore = "requires a broker"]
async fn redis_reports_its_lag_and_dropped_messages() {
    let broker = Redis::start().await;
    let mut source = connect(&broker).await;
    publish(&broker, 20).await;
    until_lag(&source, 20, false).await;
    let mut connection = broker.connection().await;
    for partition in 0..PARTITIONS {
        let mut trim = redis::cmd("XTRIM");
        trim.arg(format!("{{outbox}}:{partition}")).arg("MAXLEN").arg(2);
        trim.query_async::<()>(&mut connection).await.unwrap();
    }
    until_lag(&source, 2, true).await;
    drain(&mut source, 2).await;
}

#[databases(sqlite, postgres, mariadb)]
async fn database_transport_reports_its_lag(db: TestDb) {
    let bus = DatabaseBus::new(db.conn.clone());
    let mut source = bus.source();
    within(source.connect(&ConsumerInfo::new("billing"))).await.unwrap();
    for sequence in 1..=3 {
        append(&db.conn, &event("a", sequence)).await.unwrap();
    }
    until_lag(&source, 3, false).await;
    drain(&mut source, 3).await;
}
