//! The handler timeout and the shutdown timeout.
//!
//! Handlers that are expected to succeed never yield, so that a slow machine cannot make them time out.

use std::{future::pending, time::Duration};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    consumer::{ConsumerBuilder, ConsumerError, effects::Effects},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, fast_retries, last_errors, make_ledger, parked, shop::Gate, until},
    wait::within,
};
use sea_orm::ConnectionTrait as _;
use tokio::sync::oneshot;

const LIMIT: Duration = Duration::from_millis(100);

fn billing(db: &TestDb, attempts: u32) -> ConsumerBuilder {
    Consumer::builder(db.conn.clone(), "billing").handler_timeout(LIMIT).retries(fast_retries().max_attempts(attempts))
}

async fn hang_if_slow(event: Added, delivery: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    if delivery.aggregate_id() == "slow" {
        add(event, delivery, tx).await?;
        pending::<()>().await;
    }
    Ok(())
}

async fn assert_timed_out(db: &TestDb, state: &str) {
    assert_eq!(parked(&db.conn, "slow").await, [state]);
    let errors = last_errors(&db.conn, "slow").await;
    assert!(errors[0].contains("`handler_timeout` (100ms)"), "{errors:?}");
}

#[databases(sqlite, postgres, mariadb)]
async fn handler_timeout_counts_for_deliveries_and_retries(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = billing(&db, 3).concurrency(1).on(hang_if_slow);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("slow", 1)).await;
    broker.settle(&event("quick", 1)).await;
    let status = until(&mut status, |status| status.quarantined == 1).await;
    assert_eq!((status.applied, status.failures), (1, 3));
    assert_timed_out(&db, "1 quarantined 3").await;
    assert!(effects(&db.conn, "slow").await.is_empty());
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn timeout_in_batch_charges_only_the_slow_event(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = billing(&db, 1).batch_size(8).on(hang_if_slow);
    let mut status = consumer.status();
    let (broker, source) = Broker::new();
    for aggregate in ["a", "slow", "z"] {
        broker.deliver(&event(aggregate, 1)).await;
    }
    tokio::spawn(consumer.run(source));
    let status = until(&mut status, |status| status.applied + status.quarantined == 3).await;
    assert_eq!((status.applied, status.failures), (2, 1));
    assert_timed_out(&db, "1 quarantined 1").await;
}

/// Only PostgreSQL interrupts the statement. The other databases let it finish.
#[databases(sqlite, extended(postgres, mariadb))]
async fn timeout_inside_statement_counts_and_keeps_connection_usable(db: TestDb) {
    let sql = db
        .by_kind(
            "WITH RECURSIVE c (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM c WHERE n < 2000000) SELECT max(n) FROM c",
            "SELECT pg_sleep(600)",
            "SELECT SLEEP(1)",
        )
        .to_owned();
    let consumer = Consumer::builder(db.connect_with(1).await, "billing")
        .handler_timeout(LIMIT)
        .retries(fast_retries().max_attempts(2))
        .on(async move |_: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "slow" {
                tx.execute_unprepared(&sql).await?;
                pending::<()>().await;
            }
            Ok(())
        });
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("slow", 1)).await;
    until(&mut status, |status| status.quarantined == 1).await;
    assert_timed_out(&db, "1 quarantined 2").await;
    broker.settle(&event("quick", 1)).await;
    assert_eq!(status.borrow().applied, 1);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn effects_closure_times_out_only_outside_steps(db: TestDb) {
    let consumer = billing(&db, 1).effects(async |_: Added, delivery: Delivery, effects: Effects| {
        effects
            .idempotent("call", async |_| {
                tokio::time::sleep(3 * LIMIT).await;
                Ok(1_i64)
            })
            .await?;
        if delivery.aggregate_id() == "slow" {
            pending::<()>().await;
        }
        Ok(())
    });
    let status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!(status.borrow().applied, 1);
    broker.settle(&event("slow", 1)).await;
    assert_timed_out(&db, "1 quarantined 1").await;
}

#[tokio::test]
async fn zero_handler_timeout_is_rejected() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (_broker, source) = Broker::new();
    let run = tokio::spawn(billing(&db, 1).handler_timeout(Duration::ZERO).on(add::<1>).run(source));
    assert!(matches!(within(run).await.unwrap(), Err(ConsumerError::InvalidConfig(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn server_timeouts_follow_handler_timeout() {
    const RECORD: &str = "CREATE TABLE limits AS SELECT \
        current_setting('idle_in_transaction_session_timeout') || ' ' || current_setting('statement_timeout') AS value";
    let db = TestDb::new(Kind::Postgres).await;
    let consumer =
        billing(&db, 1).handler_timeout(Duration::from_mins(5)).on(async |_: Added, _: Delivery, tx: &Tx| {
            tx.execute_unprepared(RECORD).await?;
            Ok(())
        });
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!(db.texts("SELECT value FROM limits").await, ["10min 10min"]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn shutdown_timeout_rolls_back_without_acknowledging(db: TestDb) {
    make_ledger(&db.conn).await;
    let gate = Gate::new(|_| true);
    let handler_gate = gate.clone();
    let consumer = billing(&db, 1).handler_timeout(Duration::MAX).shutdown_timeout(LIMIT).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            add(event, delivery.clone(), tx).await?;
            handler_gate.pass(&delivery).await;
            Ok(())
        },
    );
    let (mut broker, source) = Broker::new();
    let (stop, stopped) = oneshot::channel::<()>();
    let run = tokio::spawn(consumer.run_until(source, stopped));
    let one = event("a", 1);
    broker.deliver(&one).await;
    gate.wait_for_arrivals(1).await;
    drop(stop);
    within(run).await.expect("task panicked").expect("consumer failed");
    assert!(broker.no_more_acks());
    assert!(effects(&db.conn, "a").await.is_empty());
    assert!(parked(&db.conn, "a").await.is_empty());

    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source));
    broker.settle(&one).await;
    assert_eq!(effects(&db.conn, "a").await, [1]);
}
