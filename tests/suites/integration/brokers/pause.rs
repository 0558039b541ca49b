//! Pauses that outlast a broker's timeouts.

use std::time::Duration;

use outbox_runtime::{
    Consumer, admin, consumer::ConsumerState, testing::conformance::Broker, transport::Publisher as _,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{AUDIT, add, effects, event, make_ledger, until},
    wait::within,
};

use super::adapters::{Nats, Rabbit, Redis};

/// With `disconnect`, the broker closes the connection, as RabbitMQ closes a channel after its `consumer_timeout`.
async fn assert_resumes_without_loss(broker: &impl Broker, disconnect: bool) {
    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    // The rate limit keeps deliveries in the consumer's buffer when the pause begins.
    let builder = Consumer::builder(db.conn.clone(), "billing").rate_limit(4).on(add::<1>);
    let consumer = within(builder.start(broker.source("billing").await.unwrap())).await.unwrap();
    let mut status = consumer.status();
    let publisher = broker.publisher().await.unwrap();
    until(&mut status, |status| status.health().ready && status.state() != ConsumerState::Standby).await;
    for sequence in 1..=20 {
        if sequence == 17 {
            admin::unstable::pause_consumer(&db.conn, "billing", AUDIT).await.unwrap();
            until(&mut status, |status| status.state() == ConsumerState::Paused).await;
        }
        within(publisher.publish(&event("a", sequence))).await.unwrap();
    }
    if disconnect {
        assert!(broker.interrupt().await.unwrap());
        broker.restore().await.unwrap();
    } else {
        // The fixtures' `ack_wait` and lease are two seconds.
        tokio::time::sleep(Duration::from_secs(3)).await;
    }
    let paused = *status.borrow();
    assert!(paused.applied <= 16 && paused.health().ready, "{paused:?}");

    admin::unstable::resume_consumer(&db.conn, "billing", AUDIT).await.unwrap();
    until(&mut status, |status| status.applied == 20).await;
    assert_eq!(effects(&db.conn, "a").await, (1..=20).collect::<Vec<_>>());
    within(consumer.stop()).await.unwrap();
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires a broker"]
async fn pause_outlasts_the_ack_wait_of_nats() {
    assert_resumes_without_loss(&Nats::start().await, false).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires a broker"]
async fn pause_outlasts_the_lease_of_redis() {
    assert_resumes_without_loss(&Redis::start().await, false).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires a broker"]
async fn pause_outlasts_the_connection_to_rabbitmq() {
    let broker = Rabbit::start().await;
    assert_resumes_without_loss(&broker, true).await;
    broker.clean().await;
}
