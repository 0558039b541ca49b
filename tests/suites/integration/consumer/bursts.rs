//! A burst of one aggregate is parked in a few transactions, and keeps its order.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    __private::test_hooks::advance_clock, Consumer, Delivery, RetryPolicy, consumer::effects::Effects,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, make_ledger, shop::Gate, until},
    wait::within,
};

use super::mailer::HOUR;

/// Creates the ledger. On PostgreSQL, which exposes transaction IDs, also records the one that parks each event.
async fn create_tables(db: &TestDb) {
    make_ledger(&db.conn).await;
    if db.kind == Kind::Postgres {
        db.run(
            "CREATE TABLE parked_by (transaction_id bigint);
             CREATE FUNCTION observe() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
               INSERT INTO parked_by VALUES (txid_current()); RETURN NULL; END $$;
             CREATE TRIGGER observe AFTER INSERT ON outbox_consumer_parked FOR EACH ROW EXECUTE FUNCTION observe()",
        )
        .await;
    }
}

async fn assert_ordered_and_parked_in_bulk(db: &TestDb, burst: i64) {
    assert_eq!(effects(&db.conn, "hot").await, (1..=burst).collect::<Vec<_>>());
    if db.kind == Kind::Postgres {
        let events = db.rows("parked_by").await;
        let transactions = db.count("SELECT count(DISTINCT transaction_id) FROM parked_by").await;
        assert!(5 * transactions < events, "{transactions} transactions parked {events} events");
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn slow_burst_is_parked_in_bulk(db: TestDb) {
    create_tables(&db).await;
    let is_slow = Arc::new(AtomicBool::new(true));
    let call = move |_: Added, delivery: Delivery, _: Effects| async move {
        if delivery.aggregate_id() == "cold" {
            is_slow.store(false, Ordering::SeqCst);
        } else if is_slow.load(Ordering::SeqCst) {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    };
    let builder = Consumer::builder(db.conn.clone(), "billing").effects(call).on(add::<1>);
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    for sequence in 1..=600 {
        broker.deliver(&event("hot", sequence)).await;
    }
    broker.deliver(&event("cold", 1)).await;
    until(&mut consumer.status(), |status| status.applied == 601).await;
    assert_ordered_and_parked_in_bulk(&db, 600).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn burst_behind_a_failed_event_is_parked_in_bulk(db: TestDb) {
    create_tables(&db).await;
    let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 1);
    let blocker = gate.clone();
    let call = move |_: Added, delivery: Delivery, _: Effects| async move {
        blocker.pass(&delivery).await;
        anyhow::ensure!(delivery.aggregate_sequence() > 1 || delivery.attempt() > 1, "first attempt failed");
        Ok(())
    };
    let retries = RetryPolicy::default().backoff(HOUR, HOUR);
    let builder = Consumer::builder(db.conn.clone(), "billing").retries(retries).effects(call).on(add::<1>);
    let (mut broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    for sequence in 1..=200 {
        broker.deliver(&event("hot", sequence)).await;
    }
    gate.open();
    for _ in 0..200 {
        broker.acknowledged().await;
    }
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'behind_parked'").await, 199);
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    let status = until(&mut consumer.status(), |status| status.applied == 200).await;
    assert_eq!((status.parked, status.failures), (200, 1));
    assert_ordered_and_parked_in_bulk(&db, 200).await;
}
