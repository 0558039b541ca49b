//! Kafka consumer groups: resuming after a member leaves, and rebalancing while events arrive.

use outbox_runtime::{consumer::ConsumerStatus, testing::conformance::Broker as _, transport::Publisher as _};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{add, effects, event, make_ledger},
};
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
};

use super::{adapters::Kafka, from_beginning};

const AGGREGATES: i64 = 12;

struct Member {
    status: watch::Receiver<ConsumerStatus>,
    stop: oneshot::Sender<()>,
    run: JoinHandle<Result<(), outbox_runtime::consumer::ConsumerError>>,
}

impl Member {
    fn join(kafka: &Kafka, db: &TestDb) -> Self {
        let source = kafka.member().group(kafka.group("ledger"));
        let consumer = from_beginning(db.conn.clone(), "ledger").on(add::<1>);
        let status = consumer.status();
        let (stop, stopped) = oneshot::channel();
        Self { status, stop, run: tokio::spawn(consumer.run_until(source, stopped)) }
    }

    async fn leave(self) -> u64 {
        self.stop.send(()).unwrap();
        self.run.await.unwrap().unwrap();
        self.status.borrow().applied
    }
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn kafka_group_member_resumes_after_another_leaves() {
    let kafka = Kafka::start().await;
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let publisher = kafka.publisher().await.unwrap();
    let publish = async |sequences: std::ops::RangeInclusive<i64>| {
        let last_sequence = *sequences.end();
        for sequence in sequences {
            for aggregate in 0..AGGREGATES {
                publisher.publish(&event(&aggregate.to_string(), sequence)).await.unwrap();
            }
        }
        db.until("SELECT count(*) FROM ledger", last_sequence * AGGREGATES).await;
    };
    let first = Member::join(&kafka, &db);
    publish(1..=5).await;
    assert_eq!(first.leave().await, 60);
    let second = Member::join(&kafka, &db);
    publish(6..=10).await;
    assert_eq!(second.leave().await, 60);
    for aggregate in 0..AGGREGATES {
        assert_eq!(effects(&db.conn, &aggregate.to_string()).await, (1..=10).collect::<Vec<_>>(), "{aggregate}");
    }
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_parked").await, 0);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires a broker"]
async fn kafka_rebalance_applies_events_once_and_in_order() {
    let kafka = Kafka::start().await;
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let publisher = kafka.publisher().await.unwrap();
    let mut sequence = 0;
    let join = || Member::join(&kafka, &db);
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
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_parked").await, 0);
    second.leave().await;
}
