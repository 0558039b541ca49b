//! The database cost of a held aggregate with many blocked events.

use std::time::Duration;

use outbox_runtime::{Envelope, transport::PublishError};
use outbox_test_support::{
    Kind, TestDb,
    load::{FillSpec, fill, report, scale},
    proxy::Wiretap,
    publisher::{Failing, Recorder},
    relay::fast_relay,
    wait::until,
};

fn rejecting_publisher() -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone> {
    let decide = |event: &Envelope| {
        if event.context.aggregate_id == "1" { Err(PublishError::rejected("poison")) } else { Ok(()) }
    };
    Failing { recorder: Recorder::new(), decide }
}

/// Installs a trigger that records each update of `outbox_pending` in `touches`.
async fn record_pending_updates(db: &TestDb) {
    db.run("CREATE TABLE touches (event_id char(36))").await;
    match db.kind {
        Kind::Postgres => {
            db.run(
                "CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS \
                 $$ BEGIN INSERT INTO touches VALUES (NEW.event_id); RETURN NULL; END $$",
            )
            .await;
            db.run("CREATE TRIGGER touch AFTER UPDATE ON outbox_pending FOR EACH ROW EXECUTE FUNCTION touch()").await;
        }
        Kind::Sqlite => {
            db.run(
                "CREATE TRIGGER touch AFTER UPDATE ON outbox_pending \
                 BEGIN INSERT INTO touches VALUES (NEW.event_id); END",
            )
            .await;
        }
        Kind::MariaDb => {
            db.run(
                "CREATE TRIGGER touch AFTER UPDATE ON outbox_pending FOR EACH ROW \
                 INSERT INTO touches VALUES (NEW.event_id)",
            )
            .await;
        }
    }
}

async fn assert_blocked_rows_updated_once(kind: Kind, events: i64) {
    let db = TestDb::with_one_lane(kind).await;
    fill(&db, FillSpec::new(1, 1, events)).await;
    record_pending_updates(&db).await;
    let publisher = rejecting_publisher();
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let timeout = Duration::from_mins(1);
    until(&db, timeout, "SELECT count(*) FROM outbox_pending WHERE NOT held", |unheld| unheld == 0).await;
    // Publishing other aggregates must not update the blocked rows again.
    fill(&db, FillSpec::new(2, 100, 5)).await;
    publisher.recorder.wait_for(500).await;
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    let restarted = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    restarted.status().wait_for(|status| status.caught_up).await.unwrap();
    restarted.stop().await.unwrap();
    assert_eq!(db.rows("touches").await, events, "expected one update per row");
    assert_eq!(db.count("SELECT count(DISTINCT event_id) FROM touches").await, events);
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn blocked_rows_are_updated_once_on_postgres() {
    assert_blocked_rows_updated_once(Kind::Postgres, 100_000).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn blocked_rows_are_updated_once_on_sqlite() {
    assert_blocked_rows_updated_once(Kind::Sqlite, scale(10_000, 100_000)).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn blocked_rows_are_updated_once_on_mariadb() {
    assert_blocked_rows_updated_once(Kind::MariaDb, scale(10_000, 100_000)).await;
}

/// At startup a relay sweeps all held rows in one statement, which must finish within the lease.
const LONG_LEASE: Duration = Duration::from_secs(30);

/// Runs an idle relay for `reads` polls. Returns the index rows and pages of `outbox_pending` that PostgreSQL read.
async fn cost_of_polling(db: &TestDb, tap: &Wiretap, reads: usize) -> [i64; 2] {
    const STATS_QUERIES: [&str; 2] = [
        "SELECT CAST(sum(idx_tup_read) AS bigint) FROM pg_stat_user_indexes WHERE relname = 'outbox_pending'",
        "SELECT heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read FROM pg_statio_user_tables \
         WHERE relname = 'outbox_pending'",
    ];
    let mut before = [0; 2];
    for (query, before) in STATS_QUERIES.iter().zip(&mut before) {
        *before = db.count(query).await;
    }
    let pool = tap.pool(db, 2).await;
    let relay = fast_relay(&pool, rejecting_publisher()).lease(LONG_LEASE).start().await.unwrap();
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    tap.take();
    let is_read = |sql: &&String| sql.contains("AS known (event_id)");
    tap.wait_until(|statements| statements.iter().filter(is_read).count() >= reads).await;
    relay.stop().await.unwrap();
    // A PostgreSQL backend flushes its statistics when it exits.
    pool.close().await.unwrap();
    let others = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid() \
        AND backend_type = 'client backend'";
    until(db, Duration::from_secs(10), others, |others| others == 0).await;
    let mut after = [0; 2];
    for (query, after) in STATS_QUERIES.iter().zip(&mut after) {
        *after = db.count(query).await;
    }
    [after[0] - before[0], after[1] - before[1]]
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn blocked_events_do_not_increase_poll_cost() {
    let mut db = TestDb::with_one_lane(Kind::Postgres).await;
    // Use a single connection, so that all other sessions belong to the relay.
    db.conn = db.connect_with(1).await;
    // Pages read by autovacuum would count towards the statistics.
    db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = false)").await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    // Subtract two runs to cancel out the startup sweep, which reads each held row once.
    let polls = async || {
        cost_of_polling(&db, &tap, 1).await;
        let few = cost_of_polling(&db, &tap, 20).await;
        let many = cost_of_polling(&db, &tap, 80).await;
        [many[0] - few[0], many[1] - few[1]]
    };
    let empty = polls().await;
    fill(&db, FillSpec::new(1, 1, 100_000)).await;
    let pool = db.connect_with(4).await;
    let relay = fast_relay(&pool, rejecting_publisher()).lease(LONG_LEASE).start().await.unwrap();
    let timeout = Duration::from_mins(1);
    until(&db, timeout, "SELECT count(*) FROM outbox_pending WHERE NOT held", |unheld| unheld == 0).await;
    relay.stop().await.unwrap();
    pool.close().await.unwrap();
    db.run("VACUUM outbox_pending").await;
    let held = polls().await;
    report(&format!("60 polls (index rows, pages): {empty:?} when empty, {held:?} with 100,000 blocked events"));
    assert!(held[0] <= empty[0] + 60, "{held:?} index rows, {empty:?} when empty");
    assert!(held[1] <= empty[1] + 60 * 6, "{held:?} pages, {empty:?} when empty");
}
