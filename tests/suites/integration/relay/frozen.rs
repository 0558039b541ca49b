//! A process that freezes inside a transaction blocks others only until a server timeout expires.

use std::time::{Duration, Instant};

use outbox_runtime::{
    RetryPolicy,
    admin::repair::{self, Audit, Change, EventRepair, Target},
    transport::PublishError,
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    proxy::Wiretap,
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, long_lease_relay, save_orders},
    retention::age,
};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, TransactionTrait as _};

/// Exceeds the 10 s after which the server aborts an idle transaction.
const TIMEOUT: Duration = Duration::from_secs(25);

/// Returns 1 if any transaction in this MariaDB database is waiting for a lock. The count is capped because a second
/// waiter may arrive between two polls.
const LOCK_WAITS: &str = "SELECT least(count(*), 1) FROM information_schema.innodb_trx t \
    JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id \
    WHERE p.db = database() AND t.trx_state = 'LOCK WAIT'";

/// With the statement cache disabled, as older poolers require, the relay wraps each statement in a transaction.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_frozen_before_commit_loses_lanes_on_postgres() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let mut options = ConnectOptions::new(format!("{}&statement-cache-capacity=0", db.url_at(tap.address)));
    options.max_connections(8).sqlx_logging(false).test_before_acquire(false);
    let gated = Gated::new();
    let relay = fast_relay(&Database::connect(options).await.unwrap(), gated.clone()).start().await.unwrap();
    save_orders(&db, 1, 1).await;
    gated.wait_for_arrivals(1).await;
    tap.withhold_replies(Some("DELETE FROM outbox_pending"));
    gated.let_through(1);
    tap.wait_for_withheld(1).await;
    tap.freeze();
    drop(relay);
    let other = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    let claimed = tokio::time::timeout(TIMEOUT, other.status().wait_for(|status| status.lanes == 64)).await.is_ok();
    assert!(claimed, "only {} lanes were claimed", other.status().borrow().lanes);
    other.stop().await.unwrap();
}

/// Counts the connections to this MariaDB database that are waiting for a table lock.
const TABLE_WAITS: &str = "SELECT count(*) FROM information_schema.processlist \
    WHERE db = database() AND state = 'Waiting for table metadata lock'";

/// MariaDB's idle timeout is a session setting. The relay applies it when a dedicated connection returns to its pool.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn relay_frozen_before_commit_loses_lanes_on_mariadb() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let mut options = ConnectOptions::new(db.url_at(tap.address));
    options.max_connections(8).sqlx_logging(false).test_before_acquire(false);
    let gated = Gated::new();
    let relay = long_lease_relay(&Database::connect(options).await.unwrap(), gated.clone());
    let relay = relay.lease(Duration::from_hours(1)).start().await.unwrap();
    save_orders(&db, 1, 1).await;
    gated.wait_for_arrivals(1).await;
    // A new connection has no timeout yet. Block a read, a completion and a hold poll at the same time so that the
    // relay opens all three of its connections. Any connection it uses later has then been returned once.
    let tables = db.conn.begin().await.unwrap();
    let lock = "LOCK TABLES outbox_pending WRITE, outbox_lanes WRITE, outbox_holds WRITE";
    tables.execute_unprepared(lock).await.unwrap();
    gated.let_through(1);
    db.until(TABLE_WAITS, 3).await;
    tables.execute_unprepared("UNLOCK TABLES").await.unwrap();
    tables.rollback().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    save_orders(&db, 1, 1).await;
    gated.wait_for_arrivals(2).await;
    // Expire the leases without the relay noticing.
    age(&db, "outbox_lanes", "claim_until", 2, "1 = 1").await;
    age(&db, "outbox_relays", "heartbeat_until", 2, "1 = 1").await;
    // The completion locks its lane and then blocks on this row.
    let row = db.conn.begin().await.unwrap();
    row.execute_unprepared("SELECT event_id FROM outbox_pending FOR UPDATE").await.unwrap();
    gated.let_through(1);
    db.until(LOCK_WAITS, 1).await;
    tap.freeze();
    row.rollback().await.unwrap();
    drop(relay);
    let other = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    let claimed = tokio::time::timeout(TIMEOUT, other.status().wait_for(|status| status.lanes == 64)).await.is_ok();
    assert!(claimed, "only {} lanes were claimed", other.status().borrow().lanes);
    other.stop().await.unwrap();
}

/// The hold update waits for the repair's row lock, and the lease renewal waits for the hold update.
async fn frozen_repair_does_not_stall_relay(kind: Kind) {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 1, 1).await[0].to_string();
    let decide = move |event: &outbox_runtime::Envelope| {
        if event.context.aggregate_id == bad { Err(PublishError::rejected_retryable("later")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone())
        .lease(Duration::from_secs(6))
        .retries(
            RetryPolicy::default().max_attempts(1_000).backoff(Duration::from_millis(5), Duration::from_millis(20)),
        )
        .start()
        .await
        .unwrap();
    db.until("SELECT count(*) FROM outbox_holds", 1).await;
    // Cycle the connections: on MariaDB, timeouts apply only after a connection has returned to the pool.
    let mut sent = 200;
    save_orders(&db, sent, 1).await;
    publisher.recorder.wait_for(sent).await;
    let frozen = db.conn.begin().await.unwrap();
    let repair = "UPDATE outbox_holds SET state = 'retrying', retry_at = ";
    let now = db.by_kind("", "clock_timestamp()", "UTC_TIMESTAMP(6)");
    frozen.execute_unprepared(&format!("{repair}{now}")).await.unwrap();
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(12) {
        Order::place(1).save(&db.conn).await.unwrap();
        sent += 1;
        let is_sent = tokio::time::timeout(Duration::from_secs(5), publisher.recorder.wait_for(sent)).await.is_ok();
        assert!(is_sent, "publishing stalled after {:?}", started.elapsed());
    }
    assert_eq!(relay.status().borrow().lost_lanes, 0);
    frozen.rollback().await.unwrap();
    relay.stop().await.unwrap();
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn frozen_repair_does_not_stall_relay_on_postgres() {
    frozen_repair_does_not_stall_relay(Kind::Postgres).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn frozen_repair_does_not_stall_relay_on_mariadb() {
    frozen_repair_does_not_stall_relay(Kind::MariaDb).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn server_aborts_frozen_repair() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    let publisher =
        Failing { recorder: Recorder::new(), decide: |_: &outbox_runtime::Envelope| Err(PublishError::rejected("no")) };
    let relay = fast_relay(&db.conn, publisher).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    relay.stop().await.unwrap();
    let event_id = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap()[0].event_id;
    let (tap, pool) = Wiretap::on(&db).await;
    tap.block(Some("INSERT INTO outbox_repairs"));
    let audit = Audit::new("ada", "not wanted");
    let frozen =
        tokio::spawn(async move { EventRepair::new(Target::Outbox, event_id, Change::Skip).apply(&pool, audit).await });
    tap.wait_until(|statements| statements.iter().any(|sql| sql.contains("INSERT INTO outbox_repairs"))).await;
    let skipped =
        tokio::time::timeout(TIMEOUT, EventRepair::new(Target::Outbox, event_id, Change::Skip).apply(&db.conn, audit))
            .await;
    skipped.expect("the hold stayed locked").unwrap();
    frozen.abort();
}
