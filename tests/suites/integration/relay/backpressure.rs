//! Memory use and database load stay bounded under bursts, outages and slow publishers.

use std::time::{Duration, Instant};

use outbox_runtime::__private::test_hooks::advance_clock;
use outbox_test_support::{
    Kind, TestDb, fixtures,
    proxy::Wiretap,
    publisher::Gated,
    relay::{fast_relay, hold_for_an_hour, long_lease_relay, pending, save_orders},
};

#[databases(extended(sqlite, postgres, mariadb))]
async fn burst_of_due_holds_does_not_overfill_buffer(db: TestDb) {
    fixtures::create_tables(&db).await;
    let count = 1_500;
    let hour = Duration::from_hours(1);
    save_orders(&db, count, 1).await;
    hold_for_an_hour(&db, "true").await;
    let gated = Gated::new();
    let relay = long_lease_relay(&db.conn, gated.clone()).fetch_size(50).max_in_flight(10).start().await.unwrap();
    advance_clock(&db.conn, hour).await.unwrap();
    gated.wait_for_arrivals(10).await;
    let mut status = relay.status();
    let is_full = status.wait_for(|status| status.in_memory > 400);
    assert!(tokio::time::timeout(Duration::from_secs(2), is_full).await.is_err(), "too many due events were buffered");
    gated.let_through(count);
    status.wait_for(|status| status.published == count as u64).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

/// Polling for due holds returns events that are already in flight, which must not trigger another poll.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn in_flight_holds_are_not_polled_in_busy_loop() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 300, 1).await;
    hold_for_an_hour(&db, "true").await;
    advance_clock(&db.conn, Duration::from_hours(1)).await.unwrap();
    let (tap, pool) = Wiretap::on(&db).await;
    let gated = Gated::new();
    let relay = fast_relay(&pool, gated.clone())
        .lease(Duration::from_secs(30))
        .publish_timeout(Duration::from_secs(20))
        .start();
    let relay = relay.await.unwrap();
    gated.wait_for_arrivals(256).await;
    tap.take();
    // Observe at least two seconds of heartbeats and polls.
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(2) {
        tap.wait_until(|statements| statements.len() > 20 || started.elapsed() > Duration::from_secs(2)).await;
        let polls = tap.take().iter().filter(|sql| sql.contains("hold_name")).count();
        assert!(polls <= 5, "due holds were polled too often");
    }
    gated.let_through(300);
    gated.recorder.wait_for(300).await;
    relay.stop().await.unwrap();
}
