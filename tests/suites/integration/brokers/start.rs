//! Where consumers and projections without a log start, on the brokers that retain events.

use std::time::Duration;

use chrono::Utc;
use outbox_runtime::{
    Consumer, Projection,
    admin::{self, ConsumerProgress, RebuildError},
    consumer::ConsumerState,
    testing::conformance::Broker,
    transport::{Publisher as _, StartFrom},
};
use outbox_test_support::{
    Kind, TestDb, assert_error,
    consumer::{AUDIT, add, effects, make_ledger, until},
    projection::rebuild_running,
    wait::within,
};

use super::{
    adapters::{Kafka, Nats, Redis},
    groups::{accept, event},
};

async fn publish(broker: &impl Broker, sequence: i64) {
    broker.publisher().await.unwrap().publish(&event("a", sequence)).await.unwrap();
}

async fn only_a_late_consumer_waits_for_a_start(broker: &impl Broker, db: &TestDb) {
    let start = async |name: &str| {
        let source = broker.source(name).await.unwrap();
        within(Consumer::builder(db.conn.clone(), name).on(accept).start(source)).await.unwrap()
    };
    let first = start("billing").await;
    until(&mut first.status(), |status| status.health().ready && status.state() != ConsumerState::Standby).await;
    publish(broker, 1).await;
    assert_ne!(
        until(&mut first.status(), |status| status.state() == ConsumerState::Waiting || status.applied == 1)
            .await
            .state(),
        ConsumerState::Waiting
    );

    let late = start("mail").await;
    until(&mut late.status(), |status| status.state() == ConsumerState::Waiting && status.health().ready).await;
    publish(broker, 2).await;
    until(&mut first.status(), |status| status.applied == 2).await;
    assert_eq!(late.status().borrow().applied, 0);
    admin::unstable::start_consumer(&db.conn, "mail", StartFrom::Beginning, AUDIT).await.unwrap();
    until(&mut late.status(), |status| status.state() != ConsumerState::Waiting && status.applied == 2).await;
}

async fn new_group_starts_at_a_time(broker: &impl Broker, db: &TestDb) {
    publish(broker, 1).await;
    // Timestamps have a resolution of one millisecond.
    tokio::time::sleep(Duration::from_millis(5)).await;
    let start = StartFrom::At(Utc::now() - chrono::TimeDelta::milliseconds(2));
    publish(broker, 2).await;
    let mail = Consumer::builder(db.conn.clone(), "mail").start_from(start).on(add::<1>);
    let mail = within(mail.start(broker.source("mail").await.unwrap())).await.unwrap();
    until(&mut mail.status(), |status| status.applied > 0).await;
    assert_eq!(effects(&db.conn, "a").await, [2]);
}

async fn projection_without_a_log_is_unknown_and_refuses_a_rebuild(broker: &impl Broker, db: &TestDb) {
    // The broker no longer has the first event.
    publish(broker, 2).await;
    publish(broker, 3).await;
    let totals = || Projection::builder(db.conn.clone(), "totals").table("ledger").order_by_aggregate().on(add::<1>);
    let running = within(totals().start(broker.source("totals").await.unwrap())).await.unwrap();
    assert!(!until(&mut running.status(), |status| status.applied == 2).await.caught_up);
    let progress = admin::consumer_health(&db.conn).await.unwrap().remove(0).progress;
    assert!(matches!(progress, ConsumerProgress::Unknown { .. }), "{progress}");
    let result = rebuild_running(db, "totals").await;
    assert_error!(result, Err(RebuildError::Refused), "without a log");
    assert_eq!(effects(&db.conn, "a").await, [2, 3]);
}

macro_rules! on_each_broker {
    ($test:ident) => {
        on_each_broker!($test, kafka: Kafka, nats: Nats, redis: Redis);
    };
    ($test:ident, $($name:ident: $broker:ident),*) => {
        mod $test {
            use super::*;
            $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires a broker"]
            async fn $name() {
                let db = TestDb::new(Kind::Sqlite).await;
                make_ledger(&db.conn).await;
                Box::pin($test(&$broker::start().await, &db)).await;
            })*
        }
    };
}

on_each_broker!(only_a_late_consumer_waits_for_a_start);
on_each_broker!(new_group_starts_at_a_time);
on_each_broker!(projection_without_a_log_is_unknown_and_refuses_a_rebuild);
