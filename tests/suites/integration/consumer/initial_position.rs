//! The initial position of an aggregate that has no stored position.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, Tx,
    admin::repair::{self, RepairFilter, Target},
    consumer::effects::Effects,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, RETRY, TestDb,
    consumer::{Added, Broker, add, effects, event, event_of, fast_retries, make_ledger, parked, until},
    wait::within,
};

/// Deletes the position of an aggregate with a parked event.
async fn assert_resumes_from_parked_event(db: TestDb, batch: usize) {
    make_ledger(&db.conn).await;
    let repaired = Arc::new(AtomicBool::new(false));
    let is_repaired = Arc::clone(&repaired);
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .batch_size(batch)
        .retries(fast_retries().max_attempts(1))
        .on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" && !is_repaired.load(Ordering::SeqCst) {
                anyhow::bail!("not yet");
            }
            add(event, delivery, tx).await
        });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.quarantined == 1).await;
    db.run("DELETE FROM outbox_consumer_positions").await;
    for envelope in [event("b", 1), event("a", 2), event("c", 1), event("b", 2)] {
        broker.deliver(&envelope).await;
    }
    until(&mut status, |status| status.applied == 3 && status.parked == 2).await;
    repaired.store(true, Ordering::SeqCst);
    repair::retry_all(&db.conn, Target::Consumer("billing"), &RepairFilter::default(), RETRY).await.unwrap();
    let status = until(&mut status, |status| status.applied == 5).await;
    assert_eq!(status.conflicts, 0);
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn initial_position_precedes_parked_events(db: TestDb) {
    assert_resumes_from_parked_event(db, 1).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn initial_position_in_batch_precedes_parked_events(db: TestDb) {
    assert_resumes_from_parked_event(db, 50).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn first_deliveries_are_reordered(db: TestDb) {
    make_ledger(&db.conn).await;
    for (name, batch) in [("single", 1), ("batched", 50)] {
        let consumer = Consumer::builder(db.conn.clone(), name).batch_size(batch).on(add::<1>);
        let mut status = consumer.status();
        let (broker, source) = Broker::new();
        for sequence in [2, 1, 3] {
            broker.deliver(&event(name, sequence)).await;
        }
        tokio::spawn(consumer.run(source));
        let status = until(&mut status, |status| status.applied == 3).await;
        assert_eq!((status.conflicts, status.joined_mid_stream), (0, 0));
        assert_eq!(effects(&db.conn, name).await, [1, 2, 3]);
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn effects_and_unhandled_events_wait_for_the_first_event(db: TestDb) {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let recorded = Arc::clone(&calls);
    let consumer =
        Consumer::builder(db.conn.clone(), "billing").effects(async move |_: Added, delivery: Delivery, _: Effects| {
            recorded.lock().unwrap().push(delivery.aggregate_sequence());
            Ok(())
        });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in [event("a", 3), event_of("unknown.type", 1, "a", 2), event("a", 1)] {
        broker.settle(&event).await;
    }
    until(&mut status, |status| status.applied + status.unhandled == 3).await;
    assert_eq!(*calls.lock().unwrap(), [1, 3]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn joining_later_releases_only_initial_gaps(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    for event in [event("a", 7), event("a", 8), event("b", 1), event("b", 3)] {
        broker.settle(&event).await;
    }
    until(&mut status, |status| status.parked == 3).await;
    drop(broker);
    within(run).await.unwrap().unwrap();

    let consumer = Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event_of("unknown.type", 1, "c", 4)).await;
    broker.settle(&event("c", 5)).await;
    let status = until(&mut status, |status| status.applied == 3).await;
    assert_eq!((status.joined_mid_stream, status.out_of_order, status.parked), (2, 0, 0));
    assert_eq!(effects(&db.conn, "a").await, [7, 8]);
    assert_eq!(parked(&db.conn, "b").await, ["3 gap 0"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn failed_first_event_is_retried_and_joins_once(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).retries(fast_retries()).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == 7 && delivery.attempt() < 3 {
                anyhow::bail!("not yet");
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 7)).await;
    broker.settle(&event("a", 8)).await;
    let status = until(&mut status, |status| status.applied == 2).await;
    assert_eq!((status.joined_mid_stream, status.failures), (1, 2));
    assert_eq!(effects(&db.conn, "a").await, [7, 8]);
}
