//! What the relay does to the database and to memory when much is due, away or slow at once.

use std::{
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use chrono::Utc;
use outbox_runtime::{Envelope, PublishError, Publisher, Router, save_all, testing::advance_clock};

use super::{orders, outage::Outage, patient, pending, quick};
use crate::{
    fixtures,
    fixtures::order::{Order, OrderRaised},
    support::{
        Kind, TestDb, each_database,
        proxy::Wiretap,
        publisher::{Gated, Recorder},
    },
};

/// Orders of which the second event is due at an instant.
async fn scheduled(db: &TestDb, many: usize, at: chrono::DateTime<Utc>) {
    let mut late: Vec<Order> = (0..many).map(|_| Order::place(0)).collect();
    for order in &mut late {
        order.emit_at(at, OrderRaised { by_cents: 2 });
    }
    save_all(&mut late, &db.conn).await.unwrap();
}

each_database! {
    async fn what_is_due_at_one_instant_is_not_loaded_at_once(db: TestDb) {
        fixtures::create_tables(&db).await;
        let (many, hour) = (1_500, Duration::from_hours(1));
        scheduled(&db, many, Utc::now() + hour).await;
        let gated = Gated::new();
        gated.let_through(many);
        let relay = patient(&db.conn, gated.clone()).batch(50).max_in_flight(10).start().await.unwrap();
        gated.recorder.wait_for(many).await;
        db.until("SELECT count(*) FROM outbox_holds WHERE state = 'scheduled'", 1_500).await;
        advance_clock(&db.conn, hour).await.unwrap();
        gated.wait_for_arrivals(many + 10).await;
        let mut status = relay.status();
        let is_full = status.wait_for(|status| status.in_memory > 400);
        assert!(tokio::time::timeout(Duration::from_secs(2), is_full).await.is_err(), "all of them are in memory");
        gated.let_through(many);
        status.wait_for(|status| status.published == 2 * many as u64).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

/// Each look found the same heads, which were all on their way, and so began the next.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn heads_on_their_way_are_not_looked_for_in_a_hot_loop() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    scheduled(&db, 300, Utc::now() + Duration::from_secs(1)).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let gated = Gated::new();
    gated.let_through(300);
    let relay =
        quick(&pool, gated.clone()).lease(Duration::from_secs(30)).publish_timeout(Duration::from_secs(20)).start();
    let relay = relay.await.unwrap();
    gated.wait_for_arrivals(300 + 256).await;
    tap.take();
    // At least two seconds of heartbeats and polls.
    let began = Instant::now();
    while began.elapsed() < Duration::from_secs(2) {
        tap.wait_until(|statements| statements.len() > 20 || began.elapsed() > Duration::from_secs(2)).await;
        let looks = tap.take().iter().filter(|sql| sql.contains("hold_name")).count();
        assert!(looks <= 5, "heads are looked for again and again");
    }
    gated.let_through(300);
    gated.recorder.wait_for(600).await;
    relay.stop().await.unwrap();
}

/// Never answers.
struct Hanging;
impl Publisher for Hanging {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        std::future::pending().await
    }
}

each_database! {
    async fn a_way_that_hangs_leaves_slots_to_the_others(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 300, 1).await;
        let up = Recorder::new();
        let router = Router::new(Hanging).when(|event| event.event_type == "order.raised", up.clone());
        let relay = quick(&db.conn, router)
            .lease(Duration::from_mins(2))
            .publish_timeout(Duration::from_mins(1))
            .start()
            .await
            .unwrap();
        relay.status().wait_for(|status| status.in_memory == 300).await.unwrap();
        let mut order = Order::place(1);
        let placed = order.pending()[0].event_id();
        order.retract(placed);
        order.raise(5);
        order.save(&db.conn).await.unwrap();
        let soon = tokio::time::timeout(Duration::from_secs(30), up.wait_for(1)).await;
        assert!(soon.is_ok(), "every slot is taken by the way that hangs");
        drop(relay);
    }
}

/// Each commit began another walk through all that waits for the broker that is away.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn the_backlog_of_a_way_that_is_away_is_not_read_for_each_commit() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    orders(&db, 4_000, 1).await;
    let (tap, pool) = Wiretap::on(&db).await;
    let (up, down) = (Recorder::new(), Outage::new());
    let router = Router::new(down.clone()).when(|event| event.event_type == "order.raised", up.clone());
    let relay = patient(&pool, router).batch(100).start().await.unwrap();
    relay.status().wait_for(|status| status.paused_routes == 1).await.unwrap();
    let mut reads = 0;
    for nth in 1..=100 {
        let mut order = Order::place(1);
        let placed = order.pending()[0].event_id();
        order.retract(placed);
        order.raise(5);
        order.save(&db.conn).await.unwrap();
        up.wait_for(nth).await;
        reads += tap.take().iter().filter(|sql| sql.contains("CROSS JOIN LATERAL")).count();
    }
    assert!(reads < 1_000, "{reads} reads for 100 events");
    down.is_down.store(false, Ordering::SeqCst);
    down.recorder.wait_for(4_000).await;
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}
