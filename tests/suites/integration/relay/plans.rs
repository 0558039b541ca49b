//! On PostgreSQL, the relay's work per event is independent of table size and planner statistics.

use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    load::report,
    publisher::Recorder,
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};

/// Number of pending events. Each aggregate has two, far apart in the queue.
const EVENTS: i64 = 30_000;

/// Inserts `2 * EVENTS` events into the log. `fill_queue` makes the second half pending.
async fn fill_log(db: &TestDb) {
    let half = EVENTS / 2;
    db.run_and_flush(&format!(
        "INSERT INTO outbox_events (producer_id, sequence_name, sequence_id, \
           event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
           schema_version, payload, occurred_at)
         SELECT (SELECT producer_id FROM outbox_meta), 'order', (n % {half})::text, \
           ('00000000-0000-7000-8000-' || lpad(n::text, 12, '0'))::uuid, 'order', (n % {half})::text,
           n / {half} + 1, 'order.raised', 1, '{{}}', now() FROM generate_series(0, {EVENTS} * 2 - 1) AS n"
    ))
    .await;
}

async fn fill_queue(db: &TestDb) {
    db.run_and_flush(&format!(
        "INSERT INTO outbox_pending (lane, event_id) SELECT aggregate_id::bigint % 64, event_id FROM outbox_events
         WHERE aggregate_sequence > 2 ORDER BY event_id LIMIT {EVENTS}"
    ))
    .await;
}

/// Returns the number of event, pending and hold rows read by sequential scans.
async fn scanned(db: &TestDb) -> i64 {
    db.count(
        "SELECT CAST(sum(seq_tup_read) AS bigint) FROM pg_stat_user_tables
         WHERE relname IN ('outbox_events', 'outbox_pending', 'outbox_holds')",
    )
    .await
}

/// Matches the library's tables, apart from those of the inbox.
const OUTBOX_TABLES: &str = "outbox_([^c]|c[^o])%";

/// A backend flushes its statistics on exit, so tests wait for this count to reach zero.
const RELAY_CONNECTIONS: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'outbox relay'";

/// Reading, checking and completing an event takes a few index lookups of three or four pages each.
async fn assert_buffers_per_event(db: &TestDb, before: i64) {
    db.until(RELAY_CONNECTIONS, 0).await;
    let per_event = (db.buffers(OUTBOX_TABLES).await - before) / EVENTS;
    report(&format!("{per_event} buffers per event"));
    assert!((1..=40).contains(&per_event), "{per_event} buffers per event");
}

/// Statistics of empty tables make every index look equally cheap, and cached plans scan whole tables.
async fn relay_with_outdated_plans(
    db: &TestDb,
    connections: u32,
) -> (outbox_runtime::Relay, sea_orm::DatabaseConnection) {
    fixtures::create_tables(db).await;
    for table in ["outbox_events", "outbox_pending", "outbox_holds", "outbox_repairs"] {
        db.run(&format!("ALTER TABLE {table} SET (autovacuum_enabled = false)")).await;
        db.run(&format!("VACUUM ANALYZE {table}")).await;
    }
    let mut options = sea_orm::ConnectOptions::new(&db.url);
    options.max_connections(connections).map_sqlx_postgres_opts(|options| options.application_name("outbox relay"));
    let pool = sea_orm::Database::connect(options).await.unwrap();
    let recorder = Recorder::new();
    let relay = long_lease_relay(&pool, recorder.clone()).fetch_size(500).start().await.unwrap();
    // PostgreSQL caches a plan after five executions on a connection.
    for saved in 1..=30 {
        save_orders(db, 1, 1).await;
        recorder.wait_for(saved).await;
    }
    fill_log(db).await;
    (relay, pool)
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn single_events_use_indexes_after_the_log_has_grown() {
    let db = TestDb::new(Kind::Postgres).await;
    let (relay, pool) = relay_with_outdated_plans(&db, 1).await;
    let before = db.buffers("outbox_events").await;
    for saved in 31..=130 {
        save_orders(&db, 1, 1).await;
        relay.status().wait_for(|status| status.published == saved).await.unwrap();
    }
    relay.stop().await.unwrap();
    pool.close().await.unwrap();
    db.until(RELAY_CONNECTIONS, 0).await;
    // This includes the inserts. A scan of the log takes about 1,000.
    let per_event = (db.buffers("outbox_events").await - before) / 100;
    assert!((1..=100).contains(&per_event), "{per_event} buffers per event");
}

async fn drains_burst_after_vacuum_of_empty_tables(connections: u32) {
    let db = TestDb::new(Kind::Postgres).await;
    let (relay, pool) = relay_with_outdated_plans(&db, connections).await;
    let before = db.buffers(OUTBOX_TABLES).await;
    fill_queue(&db).await;
    relay.status().wait_for(|status| status.published == 30 + EVENTS.unsigned_abs()).await.unwrap();
    relay.stop().await.unwrap();
    pool.close().await.unwrap();
    assert_buffers_per_event(&db, before).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn burst_after_vacuum_uses_indexes_on_dedicated_connections() {
    drains_burst_after_vacuum_of_empty_tables(8).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn burst_after_vacuum_uses_indexes_on_shared_pool() {
    drains_burst_after_vacuum_of_empty_tables(3).await;
}

const ANALYZE: &str = "ANALYZE outbox_pending, outbox_events";

async fn drains_by_index(analyze_empty_queue: bool) {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    fill_log(&db).await;
    if analyze_empty_queue {
        db.run_and_flush(ANALYZE).await;
        fill_queue(&db).await;
    } else {
        fill_queue(&db).await;
        db.run_and_flush(ANALYZE).await;
    }
    let buffers = db.buffers(OUTBOX_TABLES).await;
    let before = scanned(&db).await;
    let pool = db.connect().await;
    let recorder = Recorder::new();
    let relay = fast_relay(&pool, recorder.clone()).fetch_size(500).start().await.unwrap();
    relay.status().wait_for(|status| status.published == EVENTS.unsigned_abs()).await.unwrap();
    relay.stop().await.unwrap();
    pool.close().await.unwrap();

    assert_buffers_per_event(&db, buffers).await;
    assert_eq!(recorder.sequences("7"), [3, 4]);
    assert_eq!(pending(&db).await, 0);
    // Allow for filling and counting the queue. A bad plan would scan a table in about half of the relay's 100 reads.
    let scanned = scanned(&db).await - before;
    assert!(scanned <= 3 * EVENTS, "{scanned} rows were scanned");
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn reads_use_indexes_after_analyze_of_empty_queue() {
    drains_by_index(true).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn reads_use_indexes_after_analyze_of_full_queue() {
    drains_by_index(false).await;
}

/// A plan cached while the tables were nearly empty would last until the next `ANALYZE`, which can take a minute.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn burst_with_many_holds_uses_indexes_after_quiet_period() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = false)").await;
    db.run("ALTER TABLE outbox_holds SET (autovacuum_enabled = false)").await;
    let pool = db.connect().await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&pool, recorder.clone()).fetch_size(500).start().await.unwrap();
    // Save more events than a short read returns, so that the other read statements are planned too.
    for nth in 1..=20 {
        save_orders(&db, 100, 1).await;
        recorder.wait_for(nth * 100).await;
        db.until("SELECT count(*) FROM outbox_pending", 0).await;
        if nth <= 10 {
            db.run("VACUUM (ANALYZE) outbox_pending").await;
            db.run("VACUUM (ANALYZE) outbox_holds").await;
        }
    }
    db.run_and_flush(&format!(
        "INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state)
         SELECT 'cart', n::text, 0, gen_random_uuid(), 1, 'quarantined' FROM generate_series(1, {EVENTS}) n"
    ))
    .await;
    fill_log(&db).await;
    let buffers = db.buffers(OUTBOX_TABLES).await;
    fill_queue(&db).await;
    let total = 2_000 + EVENTS.unsigned_abs();
    relay.status().wait_for(|status| status.published == total).await.unwrap();
    relay.stop().await.unwrap();
    pool.close().await.unwrap();
    assert_buffers_per_event(&db, buffers).await;
    let scanned = scanned(&db).await;
    // Tolerate a few reads that scan the queue once per lane. With stale plans all 60 reads would, and they would also
    // scan the holds for each event.
    assert!(scanned <= 4 * 64 * EVENTS, "{scanned} rows were scanned");
}

/// Until the next vacuum, completed events leave dead rows in a table that the planner considers small.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn dead_pending_rows_do_not_slow_reads() {
    const SAVES: usize = 600;
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    db.run("ALTER TABLE outbox_pending SET (autovacuum_enabled = false)").await;
    // The planner trusts the size of a small table only after a vacuum.
    db.run("VACUUM outbox_pending").await;
    let pool = db.connect().await;
    let recorder = Recorder::new();
    let relay = fast_relay(&pool, recorder.clone()).start().await.unwrap();
    for saved in 1..=SAVES {
        Order::place(1).save(&pool).await.unwrap();
        recorder.wait_for(saved).await;
    }
    relay.stop().await.unwrap();
    pool.close().await.unwrap();
    db.until(RELAY_CONNECTIONS, 0).await;
    let pages = db
        .count("SELECT heap_blks_hit + heap_blks_read FROM pg_statio_user_tables WHERE relname = 'outbox_pending'")
        .await;
    // Reading every page for each of the 64 lanes would cost 160 pages per event.
    assert!(pages <= 40 * i64::try_from(SAVES).unwrap(), "{pages} pages of the queue were read");
}
