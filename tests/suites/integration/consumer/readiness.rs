//! Readiness while the database serves reads but rejects writes.

use std::time::Duration;

use outbox_runtime::Consumer;
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Broker, add, effects, event, fast_retries, make_ledger, until},
    wait::within,
};
use sea_orm::ConnectionTrait as _;
use tokio::time::timeout;

/// Spans two polls for parked events, which succeed and must not restore readiness.
const TWO_POLLS: Duration = Duration::from_millis(4_500);

/// Checks that a consumer with a pending event is not ready between the statements `block` and `unblock`.
async fn assert_not_ready_between(db: &TestDb, block: &str, unblock: &str) {
    make_ledger(&db.conn).await;
    // With a single connection, session settings apply to all of the consumer's statements.
    let pool = db.connect_with(1).await;
    let consumer = Consumer::builder(pool.clone(), "billing").retries(fast_retries().max_attempts(1)).on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    until(&mut status, |status| status.health().ready).await;

    pool.execute_unprepared(block).await.expect(block);
    let pending = event("a", 2);
    broker.deliver(&pending).await;
    let unready = timeout(Duration::from_secs(20), until(&mut status, |status| !status.health().ready)).await;
    assert!(broker.no_more_acks(), "event was acknowledged while writes were blocked");
    assert!(unready.expect("consumer stayed ready while writes were blocked").health().live);
    let ready = timeout(TWO_POLLS, until(&mut status, |status| status.health().ready)).await;
    assert!(ready.is_err(), "consumer became ready while writes were blocked");

    pool.execute_unprepared(unblock).await.expect(unblock);
    assert_eq!(broker.acknowledged().await, pending.context.event_id);
    let recovered = until(&mut status, |status| status.health().ready).await;
    assert_eq!((recovered.applied, recovered.failures, recovered.parked), (2, 0, 0));
    assert_eq!(effects(&db.conn, "a").await, [1, 2]);
    drop(broker);
    within(run).await.unwrap().unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn consumer_is_not_ready_while_database_is_read_only(db: TestDb) {
    let (block, unblock) = match db.kind {
        Kind::Sqlite => ("PRAGMA query_only = ON", "PRAGMA query_only = OFF"),
        Kind::Postgres => ("SET default_transaction_read_only = on", "SET default_transaction_read_only = off"),
        Kind::MariaDb => ("SET SESSION TRANSACTION READ ONLY", "SET SESSION TRANSACTION READ WRITE"),
    };
    assert_not_ready_between(&db, block, unblock).await;
}

/// The servers are shared with other tests, so triggers raise their error codes for a full disk.
#[databases(extended(sqlite, postgres, mariadb))]
async fn consumer_is_not_ready_while_database_is_full(db: TestDb) {
    let (block, unblock) = match db.kind {
        Kind::Sqlite => {
            // Make every event allocate new pages. SQLite raises the limit of 1 to the current page count.
            db.run("CREATE TABLE ballast (data blob)").await;
            db.run(
                "CREATE TRIGGER grow AFTER INSERT ON outbox_consumer_processed \
                 BEGIN INSERT INTO ballast VALUES (zeroblob(1000000)); END",
            )
            .await;
            ("PRAGMA max_page_count = 1", "PRAGMA max_page_count = 1000000")
        }
        Kind::Postgres => {
            db.run(
                "CREATE FUNCTION disk_full() RETURNS trigger LANGUAGE plpgsql \
                 AS $$ BEGIN RAISE EXCEPTION 'disk full' USING ERRCODE = '53100'; END $$",
            )
            .await;
            (
                "CREATE TRIGGER disk_full BEFORE INSERT ON outbox_consumer_processed EXECUTE FUNCTION disk_full()",
                "DROP TRIGGER disk_full ON outbox_consumer_processed",
            )
        }
        Kind::MariaDb => (
            "CREATE TRIGGER disk_full BEFORE INSERT ON outbox_consumer_processed FOR EACH ROW \
             SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1114, MESSAGE_TEXT = 'table is full'",
            "DROP TRIGGER disk_full",
        ),
    };
    assert_not_ready_between(&db, block, unblock).await;
}
