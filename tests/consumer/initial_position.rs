//! The initial position of an aggregate that has no stored position.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, GapAction, OrderPolicy, Tx,
    admin::repair::{self, RepairFilter, Target},
};
use sea_orm::ConnectionTrait as _;

use super::fixture::*;
use crate::support::{TestDb, each_database};

/// Deletes the position of an aggregate with a parked event, like a rebuild that finds none of its events in the log.
async fn assert_resumes_from_parked_event(db: TestDb, batch: usize) {
    make_ledger(&db.conn).await;
    let repaired = Arc::new(AtomicBool::new(false));
    let is_repaired = Arc::clone(&repaired);
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .batch(batch)
        .retries(fast_retries().max_attempts(1))
        .on(async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" && !is_repaired.load(Ordering::SeqCst) {
                Err("not yet")?;
            }
            add(event, delivery, tx).await
        });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.quarantined == 1).await;
    db.run("DELETE FROM consumer_positions").await;
    for envelope in [event("b", 1), event("a", 2), event("c", 1), event("b", 2)] {
        broker.deliver(&envelope).await;
    }
    until(&mut status, |status| status.applied == 3 && status.parked == 2).await;
    repaired.store(true, Ordering::SeqCst);
    repair::retry_all(&db.conn, Target::Consumer("billing"), &RepairFilter::default()).await.unwrap();
    let status = until(&mut status, |status| status.applied == 5).await;
    assert_eq!(status.conflicts, 0);
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

each_database! {
    async fn initial_position_precedes_parked_events(db: TestDb) {
        assert_resumes_from_parked_event(db, 1).await;
    }
}

each_database! {
    async fn initial_position_in_batch_precedes_parked_events(db: TestDb) {
        assert_resumes_from_parked_event(db, 50).await;
    }
}

each_database! {
    async fn reconciliation_is_rolled_back_if_event_waits(db: TestDb) {
        make_ledger(&db.conn).await;
        let order = OrderPolicy::reconcile(|_, tx| {
            Box::pin(async move {
                let row = "INSERT INTO ledger (consumer, aggregate, seq, amount) VALUES ('billing', 'a', 99, 1)";
                tx.execute_unprepared(row).await?;
                Ok(GapAction::Wait)
            })
        });
        let consumer = Consumer::builder(db.conn.clone(), "billing").order(order).on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for sequence in [1, 3, 2] {
            broker.settle(&event("a", sequence)).await;
        }
        until(&mut status, |status| status.applied == 3).await;
        assert_eq!(effects(&db.conn, "a").await, [1, 2, 3]);
    }
}
