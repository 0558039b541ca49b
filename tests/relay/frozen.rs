//! Programs that are stopped inside a transaction: the server ends it, and nobody else waits for long.

use std::time::{Duration, Instant};

use outbox_runtime::{
    PublishError, RetryPolicy,
    admin::repair::{self, Audit, Target},
};
use sea_orm::{ConnectOptions, ConnectionTrait as _, Database, TransactionTrait as _};

use super::{age, orders, patient, quick};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{
        Kind, TestDb,
        proxy::Wiretap,
        publisher::{Failing, Gated, Recorder},
    },
};

/// The server needs 10 s.
const PATIENCE: Duration = Duration::from_secs(25);

/// Whether anybody waits for a lock in this database of `MariaDB`: one who does may be followed by another before the next look.
const LOCK_WAITS: &str = "SELECT least(count(*), 1) FROM information_schema.innodb_trx t \
    JOIN information_schema.processlist p ON p.id = t.trx_mysql_thread_id \
    WHERE p.db = database() AND t.trx_state = 'LOCK WAIT'";

/// Where each statement has a transaction around it, since an old pooler stands in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_relay_frozen_before_its_commit_keeps_no_lanes() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let mut options = ConnectOptions::new(format!("{}&statement-cache-capacity=0", db.url_at(tap.address)));
    options.max_connections(8).sqlx_logging(false).test_before_acquire(false);
    let gated = Gated::new();
    let relay = quick(&Database::connect(options).await.unwrap(), gated.clone()).start().await.unwrap();
    orders(&db, 1, 1).await;
    gated.wait_for_arrivals(1).await;
    tap.keep_answers(Some("DELETE FROM outbox_pending"));
    gated.let_through(1);
    tap.wait_for_kept(1).await;
    tap.freeze();
    drop(relay);
    let other = quick(&db.conn, Recorder::new()).start().await.unwrap();
    let claimed = tokio::time::timeout(PATIENCE, other.status().wait_for(|status| status.lanes == 64)).await.is_ok();
    assert!(claimed, "only {} lanes were claimed", other.status().borrow().lanes);
    other.stop().await.unwrap();
}

/// Connections of a relay to this database of `MariaDB` that wait for a table which somebody else has locked.
const TABLE_WAITS: &str = "SELECT count(*) FROM information_schema.processlist \
    WHERE db = database() AND state = 'Waiting for table metadata lock'";

/// `MariaDB` has a time limit for whole sessions only, and the relay's own are set to it when they are given back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn a_relay_frozen_before_its_commit_keeps_no_lanes_on_mariadb() {
    let db = TestDb::new(Kind::MariaDb).await;
    fixtures::create_tables(&db).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let mut options = ConnectOptions::new(db.url_at(tap.address));
    options.max_connections(8).sqlx_logging(false).test_before_acquire(false);
    let gated = Gated::new();
    let relay = patient(&Database::connect(options).await.unwrap(), gated.clone());
    let relay = relay.lease(Duration::from_hours(1)).start().await.unwrap();
    orders(&db, 1, 1).await;
    gated.wait_for_arrivals(1).await;
    // A new connection has no limit yet. The relay has three at most, and opens them all while a read, a mark and a
    // look for holds wait together: whatever it uses later was given back before.
    let tables = db.conn.begin().await.unwrap();
    let lock = "LOCK TABLES outbox_pending WRITE, outbox_lanes WRITE, outbox_holds WRITE";
    tables.execute_unprepared(lock).await.unwrap();
    gated.let_through(1);
    db.until(TABLE_WAITS, 3).await;
    tables.execute_unprepared("UNLOCK TABLES").await.unwrap();
    tables.rollback().await.unwrap();
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    orders(&db, 1, 1).await;
    gated.wait_for_arrivals(2).await;
    // Its leases are over by now, and it does not know.
    age(&db, "outbox_lanes", "claim_until", 2, "1 = 1").await;
    age(&db, "outbox_relays", "heartbeat_until", 2, "1 = 1").await;
    // The relay has its lane already when it has to wait for this row.
    let row = db.conn.begin().await.unwrap();
    row.execute_unprepared("SELECT event_id FROM outbox_pending FOR UPDATE").await.unwrap();
    gated.let_through(1);
    db.until(LOCK_WAITS, 1).await;
    tap.freeze();
    row.rollback().await.unwrap();
    drop(relay);
    let other = quick(&db.conn, Recorder::new()).start().await.unwrap();
    let claimed = tokio::time::timeout(PATIENCE, other.status().wait_for(|status| status.lanes == 64)).await.is_ok();
    assert!(claimed, "only {} lanes were claimed", other.status().borrow().lanes);
    other.stop().await.unwrap();
}

/// The relay's answer to the event waits for the repair, and its renewal for that.
async fn a_repair_frozen_half_way_does_not_silence_the_relay(kind: Kind) {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    let bad = orders(&db, 1, 1).await[0].to_string();
    let judge = move |event: &outbox_runtime::Envelope| {
        if event.context.aggregate_id == bad { Err(PublishError::rejected_retryable("later")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), judge };
    let relay = quick(&db.conn, publisher.clone())
        .lease(Duration::from_secs(6))
        .retries(RetryPolicy::default().max_attempts(1_000).delays(Duration::from_millis(5), Duration::from_millis(20)))
        .start()
        .await
        .unwrap();
    db.until("SELECT count(*) FROM outbox_holds", 1).await;
    // MariaDB's time limits hold for a connection once it has been given back.
    let mut sent = 200;
    orders(&db, sent, 1).await;
    publisher.recorder.wait_for(sent).await;
    let frozen = db.conn.begin().await.unwrap();
    let repair = "UPDATE outbox_holds SET state = 'retrying', retry_at = ";
    let now = db.either("", "clock_timestamp()", "UTC_TIMESTAMP(6)");
    frozen.execute_unprepared(&format!("{repair}{now}")).await.unwrap();
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(12) {
        Order::place(1).save(&db.conn).await.unwrap();
        sent += 1;
        let is_sent = tokio::time::timeout(Duration::from_secs(5), publisher.recorder.wait_for(sent)).await.is_ok();
        assert!(is_sent, "nothing is sent after {:?}", began.elapsed());
    }
    assert_eq!(relay.status().borrow().lost_lanes, 0);
    frozen.rollback().await.unwrap();
    relay.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_repair_frozen_half_way_does_not_silence_the_relay_on_postgres() {
    a_repair_frozen_half_way_does_not_silence_the_relay(Kind::Postgres).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn a_repair_frozen_half_way_does_not_silence_the_relay_on_mariadb() {
    a_repair_frozen_half_way_does_not_silence_the_relay(Kind::MariaDb).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_repair_that_is_frozen_is_ended_by_the_server() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    orders(&db, 1, 1).await;
    let publisher =
        Failing { recorder: Recorder::new(), judge: |_: &outbox_runtime::Envelope| Err(PublishError::rejected("no")) };
    let relay = quick(&db.conn, publisher).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    relay.stop().await.unwrap();
    let event_id = repair::list(&db.conn, Target::Outbox, None, 1).await.unwrap()[0].event_id;
    let (tap, pool) = Wiretap::on(&db).await;
    tap.block(Some("INSERT INTO outbox_repairs"));
    let audit = Audit { actor: "ada", reason: "not wanted" };
    let frozen = tokio::spawn(async move { repair::skip(&pool, Target::Outbox, event_id, audit).await });
    tap.wait_until(|statements| statements.iter().any(|sql| sql.contains("INSERT INTO outbox_repairs"))).await;
    let skipped = tokio::time::timeout(PATIENCE, repair::skip(&db.conn, Target::Outbox, event_id, audit)).await;
    skipped.expect("the hold is locked for ever").unwrap();
    frozen.abort();
}
