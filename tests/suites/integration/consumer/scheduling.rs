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
    Consumer, Delivery, Tx,
    consumer::{effects::Effects, unavailable, unavailable_for},
    testing::advance_clock,
};

use super::{fixture::*, heartbeat::until_health};
use crate::support::{Kind, TestDb};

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
    let (is_up, calls) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU32::new(0)));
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
        let (mut status, stuck) = (consumer.status(), event("stuck", 1));
        broker.deliver(&stuck).await;
        until(&mut status, |status| status.blocked_by_handler).await;
        deliver_to_each(&broker, "healthy", 60).await;
        until(&mut status, |status| status.applied == 60).await;
        let report = format!("event {} is blocking its thread", stuck.context.event_id);
        until_health(&db, |health| health.last_error.as_ref().is_some_and(|(_, error)| error.contains(&report))).await;
        drop(release);
        // The attempt was abandoned, but its commit may have started before its task could be cancelled.
        until(&mut status, |status| {
            status.applied + status.duplicates + status.parked == 61 && !status.blocked_by_handler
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
    assert!(status.blocked_by_handler);
}
