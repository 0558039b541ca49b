//! Failing, slow, unhandled and stuck events do not hold back other aggregates.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
        mpsc,
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, Tx,
    admin::unstable::Severity,
    consumer::{Obstacle, effects::Effects, unavailable, unavailable_for},
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, event_of, make_ledger, until, until_health},
    load,
    retention::age,
    wait::within,
};

use super::heartbeat::findings;

const HOUR: Duration = Duration::from_hours(1);

async fn deliver_to_each(broker: &Broker, prefix: &str, aggregates: u32) {
    for id in 0..aggregates {
        broker.deliver(&event(&format!("{prefix}{id}"), 1)).await;
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn unavailable_tenant_does_not_block_healthy_events(db: TestDb) {
    let builder = Consumer::builder(db.conn.clone(), "billing").on(async |_: Added, delivery: Delivery, _: &Tx| {
        if delivery.aggregate_id().starts_with("down") { Err(unavailable("HTTP 503")) } else { Ok(()) }
    });
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    deliver_to_each(&broker, "down", 100).await;
    deliver_to_each(&broker, "healthy", 60).await;
    let status = until(&mut consumer.status(), |status| status.applied == 60 && status.parked == 100).await;
    assert_eq!(status.failures, 0);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn failing_backlog_is_retried_at_a_bounded_rate_and_recovers(db: TestDb) {
    const BACKLOG: u32 = 1_000;
    let is_up = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicU32::new(0));
    let api = (Arc::clone(&is_up), Arc::clone(&calls));
    let builder =
        Consumer::builder(db.conn.clone(), "billing").on(async move |_: Added, delivery: Delivery, _: &Tx| {
            if delivery.aggregate_id().starts_with("down") && !api.0.load(Ordering::SeqCst) {
                let is_first = api.1.fetch_add(1, Ordering::SeqCst) < BACKLOG;
                return Err(unavailable_for(if is_first { HOUR } else { Duration::ZERO }, "HTTP 503"));
            }
            anyhow::ensure!(delivery.aggregate_id() != "flaky" || delivery.attempt() > 1, "first attempt failed");
            Ok(())
        });
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    let mut status = consumer.status();
    deliver_to_each(&broker, "down", BACKLOG).await;
    until(&mut status, |status| status.parked == u64::from(BACKLOG)).await;

    let started = Instant::now();
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    broker.deliver(&event("flaky", 1)).await;
    deliver_to_each(&broker, "healthy", 60).await;
    until(&mut status, |status| status.applied == 61).await;
    let retries = calls.load(Ordering::SeqCst) - BACKLOG;
    assert!(retries < BACKLOG / 2, "a first retry waited for {retries} others");
    assert!(u64::from(retries) <= 20 * (started.elapsed().as_secs() + 3), "{retries} in {:?}", started.elapsed());

    is_up.store(true, Ordering::SeqCst);
    until(&mut status, |status| status.applied == u64::from(BACKLOG) + 61).await;
}

/// Inserts one due event for each of the aggregates `down1`, `down2` and so on. Requires PostgreSQL.
async fn park_unavailable(db: &TestDb, aggregates: u32) {
    let envelope = serde_json::to_string(&event("down", 1)).unwrap();
    db.run_and_flush(&format!(
        "INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence)
         SELECT 'billing', '/ledger/down' || n, 0 FROM generate_series(1, {aggregates}) n;
         INSERT INTO outbox_consumer_parked (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id,
           aggregate_sequence, envelope, reason, retry_at)
         SELECT 'billing', id, '/ledger/' || label, 'ledger', label, 1,
           '{envelope}'::jsonb || jsonb_build_object('event_id', id, 'aggregate_id', label),
           'unavailable', clock_timestamp()
         FROM (SELECT md5(n::text)::uuid AS id, 'down' || n AS label FROM generate_series(1, {aggregates}) n) ids;
         ANALYZE outbox_consumer_positions, outbox_consumer_parked"
    ))
    .await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn backlog_of_100_000_has_bounded_calls_and_writes_and_recovers() {
    const FAILURES_PER_SECOND: u64 = 20;
    /// Includes the rows that a failed attempt rolls back.
    const WRITES_PER_CALL: u64 = 10;
    const RECOVERED: u64 = 2_000;
    const WRITES: &str = "SELECT CAST(sum(n_tup_ins + n_tup_upd + n_tup_del) AS bigint) FROM pg_stat_user_tables";

    let db = TestDb::new(Kind::Postgres).await;
    let is_up = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicU32::new(0));
    let api = (Arc::clone(&is_up), Arc::clone(&calls));
    let pool = db.connect_with(10).await;
    let builder = Consumer::builder(pool, "billing").on(async move |_: Added, delivery: Delivery, _: &Tx| {
        if delivery.aggregate_id().starts_with("down") && !api.0.load(Ordering::SeqCst) {
            api.1.fetch_add(1, Ordering::SeqCst);
            return Err(unavailable("HTTP 503"));
        }
        Ok(())
    });
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    let mut status = consumer.status();
    park_unavailable(&db, 100_000).await;

    let started = Instant::now();
    let before = db.count(WRITES).await;
    calls.store(0, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_secs(15)).await;
    let writes = db.count(WRITES).await.abs_diff(before);
    let retries = u64::from(calls.load(Ordering::SeqCst));
    let limit = FAILURES_PER_SECOND * (started.elapsed().as_secs() + 3);
    load::report(&format!("{retries} calls and {writes} written rows in {:?}", started.elapsed()));
    assert!((FAILURES_PER_SECOND..=limit).contains(&retries), "{retries} calls");
    assert!((1..=WRITES_PER_CALL * limit).contains(&writes), "{writes} written rows");

    let started = Instant::now();
    deliver_to_each(&broker, "healthy", 60).await;
    until(&mut status, |status| status.applied == 60).await;
    load::report(&format!("healthy events took {:?}", started.elapsed()));

    let started = Instant::now();
    is_up.store(true, Ordering::SeqCst);
    assert_eq!(until(&mut status, |status| status.applied >= 60 + RECOVERED).await.quarantined, 0);
    load::report(&format!("{RECOVERED} events recovered in {:?}", started.elapsed()));
    assert!(started.elapsed().as_secs() < RECOVERED / (2 * FAILURES_PER_SECOND), "the recovery was throttled");
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn slow_burst_is_overtaken_and_keeps_its_order(db: TestDb) {
    make_ledger(&db.conn).await;
    let is_slow = Arc::new(AtomicBool::new(true));
    let builder = Consumer::builder(db.conn.clone(), "billing")
        .effects(move |_: Added, delivery: Delivery, _: Effects| async move {
            if delivery.aggregate_id() != "hot" {
                is_slow.store(false, Ordering::SeqCst);
            } else if is_slow.load(Ordering::SeqCst) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            Ok(())
        })
        .on(add::<1>);
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    for sequence in 1..=1_000 {
        broker.deliver(&event("hot", sequence)).await;
    }
    deliver_to_each(&broker, "cold", 10).await;
    assert_eq!(until(&mut consumer.status(), |status| status.applied == 1_010).await.failures, 0);
    assert_eq!(effects(&db.conn, "hot").await, (1..=1_000).collect::<Vec<_>>());
    let before =
        db.count("SELECT count(*) FROM ledger WHERE id < (SELECT max(id) FROM ledger WHERE aggregate <> 'hot')").await;
    assert!(before < 400, "the other aggregates waited for {before} events");
}

/// Each event is acknowledged before the next is sent, so counting them would exceed the timeout.
#[databases(sqlite, extended(postgres, mariadb))]
async fn rate_limit_ignores_unhandled_events_and_duplicates(db: TestDb) {
    make_ledger(&db.conn).await;
    let builder = Consumer::builder(db.conn.clone(), "mailer").rate_limit(1).on(add::<1>);
    let (mut broker, source) = Broker::new();
    let _consumer = within(builder.start(source)).await.unwrap();
    within(async {
        for sequence in 1..=70 {
            let unhandled = event_of("ledger.audited", 1, "a", sequence);
            broker.settle(&unhandled).await;
            broker.settle(&unhandled).await;
        }
    })
    .await;
    broker.settle(&event("a", 71)).await;
    assert_eq!(effects(&db.conn, "a").await, [71]);
}

/// On SQLite, the handler would hold the only write lock.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn blocked_thread_is_reported_while_other_aggregates_continue() {
    for kind in [Kind::Postgres, Kind::MariaDb] {
        let db = TestDb::new(kind).await;
        let (release, blocker) = mpsc::channel::<()>();
        let blocker = Arc::new(Mutex::new(blocker));
        let builder = Consumer::builder(db.connect_with(10).await, "billing")
            .handler_timeout(Duration::from_secs(1))
            .on(async move |_: Added, delivery: Delivery, _: &Tx| {
                if delivery.aggregate_id() == "stuck" {
                    let _ = blocker.lock().unwrap().recv_timeout(Duration::from_mins(2));
                }
                Ok(())
            });
        let (broker, source) = Broker::new();
        let consumer = within(builder.start(source)).await.unwrap();
        let mut status = consumer.status();
        let stuck = event("stuck", 1);
        broker.deliver(&stuck).await;
        until(&mut status, |status| status.obstacle() == Some(Obstacle::BlockedByHandler)).await;
        deliver_to_each(&broker, "healthy", 60).await;
        until(&mut status, |status| status.applied == 60).await;
        let report = format!("event {} is blocking its thread", stuck.context.event_id);
        until_health(&db, |health| health.last_error.as_ref().is_some_and(|(_, error)| error.contains(&report))).await;
        // `doctor` ignores instances that have just started.
        age(&db, "outbox_consumer_instances", "started_at", 1, "1 = 1").await;
        let warnings = findings(&db, Severity::Warning).await.concat();
        assert!(warnings.contains(&stuck.context.event_id.to_string()), "{warnings}");
        drop(release);
        // The attempt was abandoned, but its commit may have started before its task could be cancelled.
        until(&mut status, |status| {
            status.applied + status.duplicates + status.parked == 61
                && status.obstacle() != Some(Obstacle::BlockedByHandler)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn event_that_blocks_the_only_slot_is_quarantined_without_another_call() {
    let db = TestDb::new(Kind::Postgres).await;
    let (_release, blocker) = mpsc::channel::<()>();
    let blocker = Arc::new(Mutex::new(blocker));
    let builder = Consumer::builder(db.connect_with(10).await, "billing")
        .concurrency(1)
        .handler_timeout(Duration::from_secs(1))
        .on(async move |_: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "stuck" {
                let sql = "SET LOCAL idle_in_transaction_session_timeout = '2s'";
                sea_orm::ConnectionTrait::execute_unprepared(tx, sql).await?;
                let _ = blocker.lock().unwrap().recv_timeout(Duration::from_mins(2));
            }
            Ok(())
        });
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    broker.deliver(&event("stuck", 1)).await;
    deliver_to_each(&broker, "healthy", 10).await;
    let status = until(&mut consumer.status(), |status| status.applied == 10 && status.parked == 1).await;
    assert_eq!(status.obstacle(), Some(Obstacle::BlockedByHandler));
}
