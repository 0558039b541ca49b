//! Kafka consumer groups: resuming after a member leaves, and rebalancing while events arrive.
//!
//! tansu stops assigning partitions once a group has two members, so the rebalance test always uses the mock cluster.

use outbox_brokers::{
    KafkaPublisher, KafkaSource,
    rdkafka::{ClientConfig, mocking::MockCluster},
};
use outbox_runtime::{
    Consumer, Delivery, Tx, consumer::ConsumerStatus, testing::conformance::Broker as _, transport::Publisher as _,
};
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
};

use super::adapters::Kafka;
use crate::{
    consumer::fixture::{Added, add, effects, event, make_ledger},
    support::{ConsumerBuilderExt as _, Kind, TestDb},
};

const AGGREGATES: i64 = 12;

struct Member {
    status: watch::Receiver<ConsumerStatus>,
    stop: oneshot::Sender<()>,
    run: JoinHandle<Result<(), outbox_runtime::consumer::ConsumerError>>,
}

impl Member {
    fn join(config: ClientConfig, topic: &str, db: &TestDb, handled: watch::Sender<i64>) -> Self {
        let source = KafkaSource::new(config, &[topic]).map(|source| source.group(format!("{topic}-ledger"))).unwrap();
        let consumer =
            Consumer::builder(db.conn.clone(), "ledger").on(async move |added: Added, delivery: Delivery, tx: &Tx| {
                add(added, delivery, tx).await?;
                handled.send_modify(|handled| *handled += 1);
                Ok(())
            });
        let (status, (stop, stopped)) = (consumer.status(), oneshot::channel());
        Self { status, stop, run: tokio::spawn(consumer.run_until(source, stopped)) }
    }

    async fn leave(self) -> u64 {
        self.stop.send(()).unwrap();
        self.run.await.unwrap().unwrap();
        self.status.borrow().applied
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn kafka_group_member_resumes_after_another_leaves() {
    let (kafka, db) = (Kafka::start().await, TestDb::new(Kind::Postgres).await);
    make_ledger(&db.conn).await;
    let publisher = kafka.publisher().await.unwrap();
    let handled = watch::Sender::new(0);
    let publish = async |sequences: std::ops::RangeInclusive<i64>| {
        let last_sequence = *sequences.end();
        for sequence in sequences {
            for aggregate in 0..AGGREGATES {
                publisher.publish(&event(&aggregate.to_string(), sequence)).await.unwrap();
            }
        }
        // Wait without a timeout first, because joining a group takes 30 seconds on tansu.
        handled.subscribe().wait_for(|handled| *handled >= last_sequence * AGGREGATES).await.unwrap();
        db.until("SELECT count(*) FROM ledger", last_sequence * AGGREGATES).await;
    };
    // The mock cluster delays a rebalance by almost the session timeout.
    let mut config = kafka.config();
    config.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "500");
    let first = Member::join(config.clone(), kafka.topic(), &db, handled.clone());
    publish(1..=5).await;
    assert_eq!(first.leave().await, 60);
    let second = Member::join(config.clone(), kafka.topic(), &db, handled.clone());
    publish(6..=10).await;
    assert_eq!(second.leave().await, 60);
    for aggregate in 0..AGGREGATES {
        assert_eq!(effects(&db.conn, &aggregate.to_string()).await, (1..=10).collect::<Vec<_>>(), "{aggregate}");
    }
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn rebalance_applies_events_once_and_in_order() {
    let (cluster, db) = (MockCluster::new(1).unwrap(), TestDb::new(Kind::Postgres).await);
    cluster.create_topic("outbox", 6, 1).unwrap();
    make_ledger(&db.conn).await;
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", cluster.bootstrap_servers());
    let publisher = KafkaPublisher::new(config.clone()).unwrap();
    config.set("session.timeout.ms", "6000").set("heartbeat.interval.ms", "500");
    let (handled, mut sequence) = (watch::Sender::new(0), 0);
    let join = || Member::join(config.clone(), "outbox", &db, handled.clone());
    let mut publish_round = async || {
        sequence += 1;
        for aggregate in 0..AGGREGATES {
            publisher.publish(&event(&aggregate.to_string(), sequence)).await.unwrap();
        }
        db.until("SELECT count(*) FROM ledger", sequence * AGGREGATES).await;
        sequence
    };
    let first = join();
    for _ in 0..3 {
        publish_round().await;
    }
    let second = join();
    while second.status.borrow().applied == 0 {
        assert!(publish_round().await < 500, "the second member received no events");
    }
    let before = first.status.borrow().applied;
    while first.status.borrow().applied == before {
        assert!(publish_round().await < 500, "the first member received no events after the rebalance");
    }
    first.leave().await;
    for _ in 0..3 {
        publish_round().await;
    }
    let third = join();
    while third.status.borrow().applied == 0 {
        assert!(publish_round().await < 500, "the third member received no events");
    }
    // Stop the third member without a graceful shutdown.
    third.run.abort();
    let last = publish_round().await;
    for aggregate in 0..AGGREGATES {
        assert_eq!(effects(&db.conn, &aggregate.to_string()).await, (1..=last).collect::<Vec<_>>(), "{aggregate}");
    }
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
    second.leave().await;
}
