//! The database goes away: nothing is acknowledged, and the consumer goes on when it is back.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{ConsumeError, Consumer, Delivery, Effects, Tx};
use sea_orm::ConnectionTrait;

use super::fixture::*;
use crate::support::{Kind, TestDb, each_database};

const HANG_UP: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
    WHERE datname = current_database() AND pid <> pg_backend_pid()";

each_database! {
    async fn a_run_without_tables_says_what_to_do(db: TestDb) {
        db.conn.execute_unprepared("DROP TABLE consumer_parked").await.expect("dropped");
        let (_broker, source) = Broker::new();
        let ended = within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source)).await;
        assert!(matches!(&ended, Err(error @ ConsumeError::Tables(_)) if error.to_string().contains("Migrator")));
    }
}

each_database! {
    async fn a_closed_pool_ends_the_run_and_acknowledges_nothing(db: TestDb) {
        make_ledger(&db.conn).await;
        let pool = db.connect().await;
        let consumer = Consumer::builder(pool.clone(), "billing").on(add::<1>);
        let (mut broker, source) = Broker::new();
        let run = tokio::spawn(consumer.run(source));
        broker.settle(&event("a", 1)).await;
        pool.close().await.expect("closed");
        broker.deliver(&event("a", 2)).await;
        let ended = within(run).await.expect("no panic");
        assert!(matches!(ended, Err(ConsumeError::Closed(_))), "{ended:?}");
        assert!(broker.heard_all());
        assert_eq!(effects(&db.conn, "a").await, [1]);
    }
}

each_database! {
    async fn statements_that_are_refused_for_a_while_cost_nothing(db: TestDb) {
        make_ledger(&db.conn).await;
        let consumer = Consumer::builder(db.connect().await, "billing").retries(soon().max_attempts(1)).on(add::<1>);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        until(&mut status, |status| status.running).await;
        db.conn.execute_unprepared("ALTER TABLE consumer_positions RENAME TO away").await.expect("renamed");
        let one = event("a", 1);
        broker.deliver(&one).await;
        broker.deliver(&event("b", 1)).await;
        assert!(broker.heard_all());
        db.conn.execute_unprepared("ALTER TABLE away RENAME TO consumer_positions").await.expect("renamed");
        until(&mut status, |status| status.applied == 2).await;
        broker.acknowledged().await;
        broker.acknowledged().await;
        assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1], vec![1]));
    }
}

/// `SQLite` runs inside this program.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_database_that_hangs_up_is_waited_for() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.connect().await, "billing").retries(soon().max_attempts(1)).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    for sequence in 2..=20 {
        db.conn.execute_unprepared(HANG_UP).await.expect("hung up");
        broker.settle(&event("a", sequence)).await;
    }
    let status = until(&mut status, |status| status.applied == 20).await;
    assert_eq!((status.failures, status.parked), (0, 0), "no attempt is burnt");
    assert_eq!(effects(&db.conn, "a").await, (1..=20).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_connection_that_breaks_in_a_handler_burns_no_attempt() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let breaks = Arc::new(AtomicBool::new(true));
    let consumer = Consumer::builder(db.connect().await, "billing").retries(soon().max_attempts(1)).on(
        async move |event: Added, delivery: Delivery, tx: &Tx| {
            if breaks.swap(false, Ordering::SeqCst) {
                tx.execute_unprepared("SELECT pg_terminate_backend(pg_backend_pid())").await?;
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    let status = until(&mut status, |status| status.applied + status.parked == 1).await;
    assert_eq!((status.applied, status.failures), (1, 0));
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

/// A session that the server ends because the handler takes too long, for example.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_handler_that_always_loses_its_connection_fails_like_any_other() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.connect().await, "billing").retries(soon().max_attempts(2)).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "bad" {
                tx.execute_unprepared("SELECT pg_terminate_backend(pg_backend_pid())").await?;
            }
            add(event, delivery, tx).await
        },
    );
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("bad", 1)).await;
    broker.settle(&event("good", 1)).await;
    let status = until(&mut status, |status| status.quarantined == 1 && status.applied == 1).await;
    assert_eq!(status.failures, 2);
    assert_eq!(effects(&db.conn, "good").await, [1]);
}

/// As an address does during a failover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_consumer_that_begins_on_a_standby_waits_for_the_primary() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let pool = db.connect().await;
    db.run("DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET default_transaction_read_only = on', current_database()); END $$").await;
    db.run(HANG_UP).await;
    let consumer = Consumer::builder(pool, "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    let ended = tokio::time::timeout(Duration::from_secs(1), run).await;
    assert!(ended.is_err(), "{ended:?}");
    db.run("BEGIN; SET TRANSACTION READ WRITE; \
        DO $$ BEGIN EXECUTE format('ALTER DATABASE %I RESET default_transaction_read_only', current_database()); END $$; COMMIT")
        .await;
    db.run(HANG_UP).await;
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.applied == 1).await;
}

/// The time of a call begins when the database has taken word of it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_call_after_a_long_outage_has_its_whole_time() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    db.run("CREATE FUNCTION away() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE EXCEPTION 'away' USING ERRCODE = '57P03'; END $$")
        .await;
    db.run("CREATE TRIGGER away BEFORE INSERT ON consumer_effects EXECUTE FUNCTION away()").await;
    let called = tokio::sync::watch::Sender::new(0);
    let calls = called.clone();
    let consumer = Consumer::builder(db.connect().await, "billing")
        .effects(async move |_: Added, _: Delivery, effects: Effects| {
            let call = async || {
                calls.send_modify(|calls| *calls += 1);
                tokio::task::spawn(async {}).await?;
                Ok(())
            };
            Ok(effects.timeout(Duration::from_secs(5)).at_least_once("mail", call).await?)
        })
        .on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.deliver(&event("a", 1)).await;
    // The outage: longer than a call may take.
    tokio::time::sleep(Duration::from_secs(6)).await;
    db.run("DROP TRIGGER away ON consumer_effects").await;
    broker.acknowledged().await;
    until(&mut status, |status| status.applied == 1).await;
    assert_eq!(*called.borrow(), 1);
}
