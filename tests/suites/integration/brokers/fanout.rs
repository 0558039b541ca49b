//! A local projection reads the feed, while a consumer with its own database gets the same events from a broker.

use std::time::Duration;

use outbox_runtime::{Relay, consumer::ConsumerState, testing::conformance::Broker};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{effects, make_ledger, until},
    database_transport::{until_empty, within},
    projection::{
        Activity, join,
        journal::{journal, record},
        start,
    },
};

use super::{
    adapters::{Kafka, Nats, Rabbit, Redis},
    from_beginning,
};

async fn assert_applied(db: &TestDb, rounds: i64) {
    db.until("SELECT count(*) FROM ledger", 10 * rounds).await;
    for user in 1..=10 {
        assert_eq!(effects(&db.conn, &user.to_string()).await, (1..=rounds).collect::<Vec<_>>());
    }
}

async fn assert_both_deliver(broker: &impl Broker) {
    let local = TestDb::new(Kind::Postgres).await;
    let remote = TestDb::new(Kind::Sqlite).await;
    make_ledger(&local.conn).await;
    make_ledger(&remote.conn).await;
    let projection = start(&local, journal(&local)).await;
    let consumer = from_beginning(remote.conn.clone(), "billing").on(record::<Activity>);
    let consumer = within(consumer.start(broker.source("billing").await.unwrap())).await.unwrap();
    until(&mut consumer.status(), |status| status.health().ready && status.state() != ConsumerState::Standby).await;
    let start_relay = async || {
        let relay = Relay::builder(local.conn.clone(), broker.publisher().await.unwrap()).beside_feed();
        within(relay.backoff(Duration::from_millis(20), Duration::from_millis(200)).start()).await.unwrap()
    };

    let relay = start_relay().await;
    join(&local, 1..=10).await;
    assert_applied(&remote, 1).await;
    within(relay.stop()).await.unwrap();
    join(&local, 1..=10).await;
    assert_applied(&local, 2).await;

    let relay = start_relay().await;
    join(&local, 1..=10).await;
    assert_applied(&local, 3).await;
    assert_applied(&remote, 3).await;
    until_empty(&local, "outbox_pending").await;
    within(relay.stop()).await.unwrap();
    within(consumer.stop()).await.unwrap();
    within(projection.stop()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn feed_and_nats_both_deliver() {
    let broker = Nats::start().await;
    assert_both_deliver(&broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn feed_and_redis_both_deliver() {
    let broker = Redis::start().await;
    assert_both_deliver(&broker).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn feed_and_rabbitmq_both_deliver() {
    let broker = Rabbit::start().await;
    assert_both_deliver(&broker).await;
    broker.clean().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn feed_and_kafka_both_deliver() {
    let broker = Kafka::start().await;
    assert_both_deliver(&broker).await;
}
