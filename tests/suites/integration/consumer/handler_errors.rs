//! Rollback, retry and quarantine after handler and decoding errors.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use outbox_runtime::{Consumer, Delivery, Envelope, EventSet, Tx, consumer::Obstacle, event::DecodeError};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{
        Added, Broker, add, effects, event, event_of, fast_retries, inbox_rows, last_errors, last_sequence,
        make_ledger, parked, until,
    },
    wait::within,
};
use sea_orm::{ConnectionTrait, TransactionSession, TransactionTrait};

/// An event type that only the upgraded consumer handles.
#[derive(Debug)]
struct Closed;

impl EventSet for Closed {
    fn decode(raw: &Envelope) -> Result<Vec<Self>, DecodeError> {
        if raw.event_type == "ledger.closed" { Ok(vec![Self]) } else { Err(DecodeError::unknown_type(&raw.event_type)) }
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn failed_event_is_retried_while_later_events_wait(db: TestDb) {
    make_ledger(&db.conn).await;
    let attempts = Arc::new(AtomicU32::new(0));
    let seen = Arc::clone(&attempts);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            let attempt = delivery.attempt();
            add(event, delivery.clone(), tx).await?;
            if delivery.aggregate_sequence() == 2 {
                seen.store(attempt, Ordering::SeqCst);
                if attempt < 3 {
                    anyhow::bail!("attempt {attempt} failed");
                }
            }
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for sequence in 1..=4 {
        broker.settle(&event("a", sequence)).await;
    }
    broker.settle(&event("b", 1)).await;
    let status = until(&mut status, |status| status.applied == 5).await;
    assert_eq!((status.failures, status.quarantined), (2, 0));
    assert_eq!(attempts.load(Ordering::SeqCst), 3);
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3, 4]);
    assert!(parked(&db.conn, "a").await.is_empty());
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn exhausted_retries_quarantine_event_until_repaired(db: TestDb) {
    make_ledger(&db.conn).await;
    let repaired = Arc::new(AtomicU32::new(0));
    let is_repaired = Arc::clone(&repaired);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" && is_repaired.load(Ordering::SeqCst) == 0 {
                anyhow::bail!("no\0good");
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.quarantined == 1).await;
    broker.settle(&event("a", 2)).await;
    broker.settle(&event("b", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 3", "2 behind_parked 0"]);
    assert_eq!(last_errors(&db.conn, "a").await, ["no\u{fffd}good", ""]);
    assert_eq!(effects(&db.conn, "b").await, [1]);
    assert_eq!(inbox_rows(&db.conn).await, 1);

    repaired.store(1, Ordering::SeqCst);
    let now = db.by_kind("0", "clock_timestamp()", "UTC_TIMESTAMP(6)");
    let retry_now = format!("UPDATE outbox_consumer_parked SET retry_at = {now} WHERE reason = 'quarantined'");
    db.conn.execute_unprepared(&retry_now).await.expect("repair");
    until(&mut status, |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn handler_panic_fails_only_its_event(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(1)).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            assert_ne!(delivery.aggregate_id(), "a", "injected panic");
            add(event, delivery, tx).await
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("b", 1)).await;
    assert_eq!(effects(&db.conn, "b").await, [1]);
    assert!(last_errors(&db.conn, "a").await[0].contains("injected panic"));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn newer_version_is_parked_until_upgrade(db: TestDb) {
    make_ledger(&db.conn).await;
    let old = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(old.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event_of("ledger.added", 2, "a", 2)).await;
    broker.settle(&event("a", 3)).await;
    assert_eq!(parked(&db.conn, "a").await, ["2 newer_version 0", "3 behind_parked 0"]);
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");

    // A restart without an upgrade rechecks the event but does not count an attempt.
    let same = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(same.run(source));
    broker.settle(&event("a", 4)).await;
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");
    assert_eq!(parked(&db.conn, "a").await, ["2 newer_version 0", "3 behind_parked 0", "4 behind_parked 0"]);

    let upgraded = Consumer::builder(db.conn.clone(), "billing").on(add::<2>);
    let mut status = upgraded.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(upgraded.run(source));
    until(&mut status, |status| status.applied == 3).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2, 3, 4]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn newer_version_is_applied_by_running_upgraded_instance(db: TestDb) {
    make_ledger(&db.conn).await;
    // The upgraded instance must not wait for this interval.
    let hour = std::time::Duration::from_hours(1);
    let old = Consumer::builder(db.conn.clone(), "billing").upgrade_retry_interval(hour).on(add::<1>);
    let old_status = old.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(old.run(source));
    let new = Consumer::builder(db.conn.clone(), "billing").on(add::<2>);
    let mut status = new.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(new.run(source));
    until(&mut status, |status| status.health().live && status.obstacle() != Some(Obstacle::Starting)).await;
    broker.settle(&event_of("ledger.added", 2, "a", 1)).await;
    broker.settle(&event("a", 2)).await;
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");
    db.until("SELECT count(*) FROM ledger", 2).await;
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    assert_eq!((old_status.borrow().parked_for_upgrade, old_status.borrow().failures), (1, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unknown_type_can_be_parked_until_upgrade(db: TestDb) {
    make_ledger(&db.conn).await;
    let strict = || Consumer::builder(db.conn.clone(), "billing").park_unknown_types(true);
    let old = strict().on(add::<1>);
    let status = old.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(old.run(source));
    // The marker for a skipped event does not count as an unknown type.
    broker.settle(&event_of(outbox_runtime::event::SKIPPED_EVENT, 1, "a", 1)).await;
    broker.settle(&event_of("ledger.closed", 1, "a", 2)).await;
    broker.settle(&event("a", 3)).await;
    assert_eq!(parked(&db.conn, "a").await, ["2 newer_version 0", "3 behind_parked 0"]);
    assert!(last_errors(&db.conn, "a").await[0].contains("ledger.closed"));
    let snapshot = *status.borrow();
    assert_eq!(
        (snapshot.parked_for_upgrade, snapshot.unhandled, snapshot.failures, snapshot.quarantined),
        (1, 1, 0, 0)
    );
    drop(broker);
    within(run).await.expect("task panicked").expect("consumer failed");

    let new = strict().on(add::<1>).on(async |_: Closed, delivery: Delivery, _: &Tx| {
        assert_eq!(delivery.attempt(), 1);
        Ok(())
    });
    let mut status = new.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(new.run(source));
    until(&mut status, |status| status.applied == 2).await;
    assert_eq!(last_sequence(&db.conn, "a").await, Some(3));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn undecodable_event_is_quarantined_immediately(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let mut unreadable = event("a", 1);
    unreadable.payload = serde_json::json!({ "amount": "much" });
    broker.settle(&unreadable).await;
    let status = until(&mut status, |status| status.quarantined == 1).await;
    assert_eq!(status.parked, 1);
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
    assert!(last_errors(&db.conn, "a").await[0].contains("amount"));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn ignored_statement_error_fails_delivery(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(1)).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            add(event, delivery, tx).await?;
            let _ = tx.execute_unprepared("INSERT INTO no_such_table VALUES (1)").await;
            Ok(())
        },
    );
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!(parked(&db.conn, "a").await, ["1 quarantined 1"]);
    assert!(last_errors(&db.conn, "a").await[0].contains("rolled back: a statement failed"));
    assert!(effects(&db.conn, "a").await.is_empty());
    assert_eq!(inbox_rows(&db.conn).await, 0);
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn statement_error_rolled_back_to_savepoint_does_not_fail_delivery(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer =
        Consumer::builder(db.conn.clone(), "billing").on(async |event: Added, delivery: Delivery, tx: &Tx| {
            let attempt = tx.begin().await?;
            if attempt.execute_unprepared("INSERT INTO no_such_table VALUES (1)").await.is_err() {
                attempt.rollback().await?;
            }
            add(event, delivery, tx).await
        });
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

/// MariaDB has no deferred constraints.
#[databases(sqlite, postgres)]
async fn deferred_constraint_violation_counts_as_handler_failure(db: TestDb) {
    make_ledger(&db.conn).await;
    db.conn.execute_unprepared("CREATE TABLE account (id integer PRIMARY KEY)").await.expect("account");
    db.conn
        .execute_unprepared(
            "CREATE TABLE entry (account integer REFERENCES account (id) DEFERRABLE INITIALLY DEFERRED)",
        )
        .await
        .expect("entry");
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" && delivery.attempt() < 3 {
                tx.execute_unprepared("INSERT INTO entry VALUES (7)").await?;
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("b", 1)).await;
    let status = until(&mut status, |status| status.applied == 2).await;
    assert_eq!(status.failures, 2);
    assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1], vec![1]));
}

/// SQLite has no equivalent: `BEGIN IMMEDIATE` waits for the single writer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn serialization_failure_does_not_count_as_attempt() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let calls = Arc::new(AtomicU32::new(0));
    let count = Arc::clone(&calls);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(1)).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            assert_eq!(delivery.attempt(), 1);
            add(event, delivery, tx).await?;
            match count.fetch_add(1, Ordering::SeqCst) {
                // The handler propagates the first error and ignores the second.
                0 => tx.execute_unprepared(SERIALIZATION_FAILURE).await.map(drop)?,
                1 => drop(tx.execute_unprepared(SERIALIZATION_FAILURE).await),
                _ => {}
            }
            Ok(())
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.applied == 1).await;
    assert_eq!((status.failures, status.parked, calls.load(Ordering::SeqCst)), (0, 0, 3));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

const SERIALIZATION_FAILURE: &str = "DO $$ BEGIN RAISE EXCEPTION 'as if' USING ERRCODE = '40001'; END $$";

/// The database cannot add `Duration::MAX` to its clock.
#[databases(sqlite, postgres, extended(mariadb))]
async fn maximum_retry_delay_can_be_stored(db: TestDb) {
    make_ledger(&db.conn).await;
    let forever = outbox_runtime::RetryPolicy::default().backoff(std::time::Duration::MAX, std::time::Duration::MAX);
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(forever)
        .on(async |_: Added, _: Delivery, _: &Tx| Err(anyhow::anyhow!("never")));
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.failures == 1).await;
    assert_eq!((status.parked, status.write_errors), (1, 0));
}

/// A retry must not wait for the aggregate's queue to drain, which may never happen.
#[databases(extended(sqlite, postgres, mariadb))]
async fn continuous_deliveries_do_not_starve_retry(db: TestDb) {
    make_ledger(&db.conn).await;
    let attempts = Arc::new(AtomicU32::new(0));
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if attempts.fetch_add(1, Ordering::SeqCst) == 0 {
                anyhow::bail!("not yet");
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let mut sequence = 0;
    while status.borrow().applied == 0 {
        sequence += 1;
        assert!(sequence < 3_000, "{:?}", *status.borrow());
        broker.deliver(&event("a", sequence)).await;
    }
    until(&mut status, |status| status.applied == u64::try_from(sequence).unwrap()).await;
    assert_eq!(effects(&db.conn, "a").await, (1..=sequence).collect::<Vec<_>>());
}
