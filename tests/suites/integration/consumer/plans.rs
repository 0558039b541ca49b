//! On PostgreSQL, the cost of a delivery does not grow with the inbox, even if its statistics are outdated.

use outbox_runtime::Consumer;
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Broker, add, event, make_ledger},
    load::report,
    wait::within,
};
use sea_orm::ConnectionTrait as _;

const PARKED: i64 = 30_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn cached_plans_use_indexes_after_a_burst() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    for table in ["outbox_consumer_parked", "outbox_consumer_positions"] {
        db.run(&format!("ALTER TABLE {table} SET (autovacuum_enabled = false)")).await;
    }
    // A single connection caches its plans after a few deliveries.
    let pool = db.connect_with(1).await;
    pool.execute_unprepared("SET application_name = 'billing'").await.unwrap();
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(Consumer::builder(pool.clone(), "billing").concurrency(1).on(add::<1>).run(source));
    for sequence in 1..=40 {
        broker.settle(&event("a", sequence)).await;
        if sequence == 20 {
            db.run("VACUUM (ANALYZE) outbox_consumer_parked").await;
            db.run("VACUUM (ANALYZE) outbox_consumer_positions").await;
        }
    }
    db.run_and_flush(&format!(
        "INSERT INTO outbox_consumer_parked
           (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason)
         SELECT 'billing', gen_random_uuid(), '/ledger/' || n, 'ledger', n::text, 2, '{{}}', 'newer_version'
         FROM generate_series(1, {PARKED}) n"
    ))
    .await;
    db.run_and_flush(&format!(
        "INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence)
         SELECT 'billing', '/ledger/b' || n, 1 FROM generate_series(1, {PARKED}) n"
    ))
    .await;
    // Exclude any poll during the inserts, which has had to step over their uncommitted rows.
    pool.execute_unprepared("SELECT pg_stat_force_next_flush()").await.unwrap();
    let before = db.buffers("outbox_consumer_%|outbox_consumer_processed").await;
    for sequence in 41..=140 {
        broker.settle(&event("a", sequence)).await;
    }
    drop(broker);
    within(run).await.expect("no panic").expect("the source was closed");
    pool.close().await.unwrap();
    // A session reports its statistics when it ends.
    let sessions =
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'billing'";
    db.until(sessions, 0).await;
    let tables = "relname IN ('outbox_consumer_parked', 'outbox_consumer_positions')";
    let scanned =
        db.count(&format!("SELECT CAST(sum(seq_tup_read) AS bigint) FROM pg_stat_user_tables WHERE {tables}")).await;
    assert!(scanned <= 3 * PARKED, "{scanned} rows were scanned for 100 deliveries");
    let per_event = (db.buffers("outbox_consumer_%|outbox_consumer_processed").await - before) / 100;
    report(&format!("{per_event} buffers per event"));
    assert!((1..=60).contains(&per_event), "{per_event} buffers per event");
}

/// With statistics of an empty table, every index that starts with the consumer's name looks equally cheap.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn duplicates_after_vacuum_of_empty_tables_use_the_primary_key() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    for table in ["outbox_consumer_parked", "outbox_consumer_positions", "outbox_consumer_processed"] {
        db.run(&format!("ALTER TABLE {table} SET (autovacuum_enabled = false)")).await;
        db.run(&format!("VACUUM ANALYZE {table}")).await;
    }
    db.run_and_flush(&format!(
        "INSERT INTO outbox_consumer_processed (consumer_name, event_id)
         SELECT 'billing', gen_random_uuid() FROM generate_series(1, {PARKED});
         INSERT INTO outbox_consumer_parked
           (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason)
         SELECT 'billing', gen_random_uuid(), '/ledger/' || n, 'ledger', n::text, 2, '{{}}', 'quarantined'
         FROM generate_series(1, {PARKED}) n"
    ))
    .await;
    let pool = db.connect_with(1).await;
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(Consumer::builder(pool.clone(), "billing").on(add::<1>).run(source));
    // Exclude startup, which may read every parked event once.
    broker.settle(&event("b", 1)).await;
    pool.execute_unprepared("SELECT pg_stat_force_next_flush()").await.unwrap();
    let before = [db.buffers("outbox_consumer_%").await, db.buffers("outbox_consumer_processed").await];
    for sequence in 1..=100 {
        let event = event("a", sequence);
        broker.settle(&event).await;
        broker.settle(&event).await;
    }
    drop(broker);
    within(run).await.unwrap().unwrap();
    pool.execute_unprepared("SELECT pg_stat_force_next_flush()").await.unwrap();
    for (tables, before) in ["outbox_consumer_%", "outbox_consumer_processed"].into_iter().zip(before) {
        let per_event = (db.buffers(tables).await - before) / 100;
        assert!((1..=60).contains(&per_event), "{per_event} buffers of {tables} per event");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn polling_after_vacuum_of_empty_table_reads_only_scheduled_retries() {
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    db.run("ALTER TABLE outbox_consumer_parked SET (autovacuum_enabled = false)").await;
    db.run("VACUUM ANALYZE outbox_consumer_parked").await;
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id,
           aggregate_sequence, envelope, reason, retry_at)
         SELECT 'billing', gen_random_uuid(), '/ledger/' || n, 'ledger', n::text, 1, '{{}}', 'failing',
           CASE WHEN n <= 10 THEN now() + interval '1 hour' END
         FROM generate_series(1, {PARKED}) n"
    ))
    .await;
    let pool = db.connect_with(1).await;
    let (_broker, source) = Broker::new();
    let _run = tokio::spawn(Consumer::builder(pool, "billing").on(add::<1>).run(source));
    let index = "FROM pg_stat_user_indexes WHERE indexrelname = 'outbox_consumer_parked_order'";
    db.until(&format!("SELECT count(*) {index} AND idx_tup_read > 0"), 1).await;
    let entries = db.count(&format!("SELECT idx_tup_read {index}")).await;
    assert!(entries < PARKED, "{entries} index entries were read for 10 scheduled retries");
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn polling_does_not_scan_future_retries() {
    let db = TestDb::new(Kind::Postgres).await;
    db.run(&format!(
        "INSERT INTO outbox_consumer_parked (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id,
           aggregate_sequence, envelope, reason, retry_at)
         SELECT 'billing', gen_random_uuid(), '/ledger/' || n, 'ledger', n::text, 1, '{{}}', 'unavailable',
           clock_timestamp() + interval '1 hour'
         FROM generate_series(1, {PARKED}) n;
         ANALYZE outbox_consumer_parked"
    ))
    .await;
    let pool = db.connect_with(1).await;
    let (_broker, source) = Broker::new();
    let _run = tokio::spawn(Consumer::builder(pool, "billing").on(add::<1>).run(source));
    let indexes = "FROM pg_stat_user_indexes \
                   WHERE indexrelname IN ('outbox_consumer_parked_due', 'outbox_consumer_parked_order')";
    db.until(&format!("SELECT count(*) {indexes} AND idx_scan >= 2"), 2).await;
    let entries = db.count(&format!("SELECT max(idx_tup_read) {indexes}")).await;
    assert!(entries < PARKED, "{entries} index entries were read while no retry was due");
}

/// The statistics then suggest that every aggregate has parked events.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn backlog_of_one_aggregate_slows_down_neither_polls_nor_other_aggregates() {
    const SCANNED: &str = "SELECT seq_tup_read FROM pg_stat_user_tables WHERE relname = 'outbox_consumer_parked'";
    let db = TestDb::new(Kind::Postgres).await;
    make_ledger(&db.conn).await;
    db.run_and_flush(&format!(
        "INSERT INTO outbox_consumer_parked (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id,
           aggregate_sequence, envelope, reason, retry_at)
         SELECT 'billing', gen_random_uuid(), '/ledger/stuck', 'ledger', 'stuck', n, '{{}}',
           CASE n WHEN 1 THEN 'unavailable' ELSE 'behind_parked' END, CASE n WHEN 1 THEN now() + interval '1 hour' END
         FROM generate_series(1, {PARKED}) n;
         ANALYZE outbox_consumer_parked"
    ))
    .await;
    let mut pool = db.connect_with(1).await;
    let (sender, statements) = std::sync::mpsc::channel();
    pool.set_metric_callback(move |info| drop(sender.send(info.statement.clone())));
    let (mut broker, source) = Broker::new();
    let run = tokio::spawn(Consumer::builder(pool.clone(), "billing").on(add::<1>).run(source));
    for sequence in 1..=100 {
        broker.settle(&event("a", sequence)).await;
    }
    drop(broker);
    within(run).await.unwrap().unwrap();
    pool.execute_unprepared("SELECT pg_stat_force_next_flush()").await.unwrap();
    // Startup may read every parked event a few times.
    let scanned = db.count(SCANNED).await;
    assert!(scanned <= 10 * PARKED, "{scanned} rows were scanned for 100 deliveries");

    let polls: Vec<_> = statements.try_iter().filter(|poll| poll.sql.contains("< (p.aggregate_sequence,")).collect();
    assert!(!polls.is_empty());
    for mut poll in polls {
        poll.sql.insert_str(0, "EXPLAIN ");
        let rows = db.conn.query_all_raw(poll).await.unwrap();
        let plan: Vec<String> = rows.iter().map(|row| row.try_get_by_index(0).unwrap()).collect();
        assert!(!plan.iter().any(|line| line.contains("Seq Scan on outbox_consumer_parked q")), "{plan:#?}");
    }
}
