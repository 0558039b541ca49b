//! During a database outage the consumer acknowledges nothing. It resumes when the database recovers.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Consumer, Delivery, Tx,
    consumer::{ConsumerError, Obstacle, effects::Effects},
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, fast_retries, make_ledger, until},
    wait::within,
};
use sea_orm::ConnectionTrait;

const TERMINATE_CONNECTIONS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
    WHERE datname = current_database() AND pid <> pg_backend_pid()";

#[databases(sqlite, postgres, mariadb)]
async fn missing_table_error_mentions_migrate(db: TestDb) {
    db.conn.execute_unprepared("DROP TABLE outbox_consumer_parked").await.expect("dropped");
    let (_broker, source) = Broker::new();
    let result = within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).run(source)).await;
    let Err(ConsumerError::Tables(cause)) = result else { panic!("{result:?}") };
    let message = cause.to_string();
    assert!(
        message.contains("table `outbox_consumer_parked` is missing") && message.contains("::migrate"),
        "{message}"
    );
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn closed_pool_stops_consumer_without_acknowledging(db: TestDb) {
    make_ledger(&db.conn).await;
    let pool = db.connect().await;
    let consumer = Consumer::builder(pool.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    pool.close().await.expect("closed");
    broker.deliver(&event("a", 2)).await;
    let result = within(run).await.expect("task panicked");
    assert!(matches!(result, Err(ConsumerError::Closed(_))), "{result:?}");
    assert!(broker.no_more_acks());
    assert_eq!(effects(&db.conn, "a").await, [1]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn temporary_statement_errors_do_not_count_as_attempts(db: TestDb) {
    make_ledger(&db.conn).await;
    let consumer =
        Consumer::builder(db.connect().await, "billing").retries(fast_retries().max_attempts(1)).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.health().live && status.obstacle() != Some(Obstacle::Starting)).await;
    db.conn.execute_unprepared("ALTER TABLE outbox_consumer_positions RENAME TO hidden_table").await.expect("renamed");
    let one = event("a", 1);
    broker.deliver(&one).await;
    broker.deliver(&event("b", 1)).await;
    until(&mut status, |status| status.write_errors > 0).await;
    assert!(broker.no_more_acks());
    db.conn.execute_unprepared("ALTER TABLE hidden_table RENAME TO outbox_consumer_positions").await.expect("renamed");
    until(&mut status, |status| status.applied == 2).await;
    broker.acknowledged().await;
    broker.acknowledged().await;
    assert_eq!((effects(&db.conn, "a").await, effects(&db.conn, "b").await), (vec![1], vec![1]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn consumer_recovers_from_terminated_connections() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let consumer =
        Consumer::builder(db.connect().await, "billing").retries(fast_retries().max_attempts(1)).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    for sequence in 2..=20 {
        db.conn.execute_unprepared(TERMINATE_CONNECTIONS).await.expect("terminate connections");
        broker.settle(&event("a", sequence)).await;
    }
    let status = until(&mut status, |status| status.applied == 20).await;
    assert_eq!((status.failures, status.parked), (0, 0), "outages should not count as attempts");
    assert_eq!(effects(&db.conn, "a").await, (1..=20).collect::<Vec<_>>());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn single_disconnect_in_handler_does_not_count_as_attempt() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let breaks = Arc::new(AtomicBool::new(true));
    let consumer = Consumer::builder(db.connect().await, "billing").retries(fast_retries().max_attempts(1)).on(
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

/// This happens, for example, when the server terminates the session of a slow handler.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn repeated_disconnect_in_handler_quarantines_event() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.connect().await, "billing").retries(fast_retries().max_attempts(2)).on(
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

/// During a failover, the database address may briefly point to a standby.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn consumer_started_on_standby_waits_for_primary() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    let pool = db.connect().await;
    db.run(
        "DO $$ BEGIN \
        EXECUTE format('ALTER DATABASE %I SET default_transaction_read_only = on', current_database()); END $$",
    )
    .await;
    db.run(TERMINATE_CONNECTIONS).await;
    let consumer = Consumer::builder(pool, "billing").on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    let result = tokio::time::timeout(Duration::from_secs(1), run).await;
    assert!(result.is_err(), "{result:?}");
    db.run(
        "BEGIN; SET TRANSACTION READ WRITE; \
        DO $$ BEGIN \
        EXECUTE format('ALTER DATABASE %I RESET default_transaction_read_only', current_database()); END $$; COMMIT",
    )
    .await;
    db.run(TERMINATE_CONNECTIONS).await;
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.applied == 1).await;
}

/// The timeout starts only after the start of the step is recorded in the journal.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn outage_does_not_consume_effect_timeout() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    db.run(
        "CREATE FUNCTION outage() RETURNS trigger LANGUAGE plpgsql \
        AS $$ BEGIN RAISE EXCEPTION 'outage' USING ERRCODE = '57P03'; END $$",
    )
    .await;
    db.run("CREATE TRIGGER outage BEFORE INSERT ON outbox_consumer_effects EXECUTE FUNCTION outage()").await;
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
    // Make the outage last longer than the effect timeout.
    tokio::time::sleep(Duration::from_secs(6)).await;
    db.run("DROP TRIGGER outage ON outbox_consumer_effects").await;
    broker.acknowledged().await;
    until(&mut status, |status| status.applied == 1).await;
    assert_eq!(*called.borrow(), 1);
}
