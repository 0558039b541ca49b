//! Where a consumer begins with an aggregate that it has no position of.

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

/// As after a rebuild of the consumer that found nothing of the aggregate in the log.
async fn goes_on_with_what_is_parked(db: TestDb, batch: usize) {
    make_ledger(&db.conn).await;
    let works = Arc::new(AtomicBool::new(false));
    let is_repaired = Arc::clone(&works);
    let consumer = Consumer::builder(db.conn.clone(), "billing").batch(batch).retries(soon().max_attempts(1)).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" && !is_repaired.load(Ordering::SeqCst) {
                Err("not yet")?;
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.quarantined == 1).await;
    db.run("DELETE FROM consumer_positions").await;
    for one in [event("b", 1), event("a", 2), event("c", 1), event("b", 2)] {
        broker.deliver(&one).await;
    }
    until(&mut status, |status| status.applied == 3 && status.parked == 2).await;
    works.store(true, Ordering::SeqCst);
    repair::retry_all(&db.conn, Target::Consumer("billing"), &RepairFilter::default()).await.unwrap();
    let status = until(&mut status, |status| status.applied == 5).await;
    assert_eq!(status.conflicts, 0);
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

each_database! {
    async fn a_position_begins_below_what_is_parked(db: TestDb) {
        goes_on_with_what_is_parked(db, 1).await;
    }
}

each_database! {
    async fn a_position_that_a_batch_makes_begins_below_what_is_parked(db: TestDb) {
        goes_on_with_what_is_parked(db, 50).await;
    }
}

each_database! {
    async fn what_a_reconciliation_has_written_is_undone_if_the_event_waits(db: TestDb) {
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
