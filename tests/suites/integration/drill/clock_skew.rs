//! Leases are unaffected by a relay with a skewed clock.

use std::time::{Duration, Instant};

use outbox_test_support::{
    Kind, TestDb,
    child::{Child, faketime_env},
    fixtures,
    publisher::Recorder,
    relay::{fast_relay, save_orders},
    wait::until,
};

use super::assert_in_order;

async fn assert_no_lanes_stolen(db: TestDb, offset: &str, offset_seconds: i64) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let lease = Duration::from_secs(4);
    let owner = fast_relay(&db.conn, recorder.clone()).lease(lease).start().await.unwrap();
    let mut status = owner.status();
    status.wait_for(|status| status.lanes == 64).await.unwrap();
    let environment = faketime_env(offset);
    let environment: Vec<(&str, &str)> = environment.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let mut child = Child::start_with(&[("URL", &db.url), ("LEASE", "4000")], &environment);
    child.wait_for_relay_id().await;
    let clock: i64 = child.lines_with_prefix("clock")[0].parse().unwrap();
    assert!((clock - chrono::Utc::now().timestamp() - offset_seconds).abs() < 30, "the child's clock is not skewed");
    // The child receives half of the lanes through a normal handover.
    status.wait_for(|status| status.lanes == 32 && status.live_relays == 2).await.unwrap();
    save_orders(&db, 40, 5).await;
    until(&db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 0).await;
    assert_eq!(status.borrow().lost_lanes, 0, "a live relay lost a lane");
    assert_eq!(db.count("SELECT max(fence) FROM outbox_lanes").await, 2);
    assert_eq!(status.borrow().live_relays, 2);
    // The child's own leases also expire according to the database clock.
    child.kill().await;
    let killed = Instant::now();
    status.wait_for(|status| status.lanes == 64).await.unwrap();
    assert!(killed.elapsed() < lease * 3, "free after {:?}", killed.elapsed());
    assert_eq!(status.borrow().lost_lanes, 0);
    child.read_to_end().await;
    let sent = child.lines_with_prefix("sent").len();
    assert!(sent > 0 && sent + recorder.log().len() == 200, "published: child {sent}, parent {}", recorder.log().len());
    assert_in_order(&recorder.log());
    owner.stop().await.unwrap();
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_with_clock_ahead_steals_no_lanes_on_postgres() {
    assert_no_lanes_stolen(TestDb::new(Kind::Postgres).await, "+10m", 600).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn relay_with_clock_ahead_steals_no_lanes_on_mariadb() {
    assert_no_lanes_stolen(TestDb::new(Kind::MariaDb).await, "+10m", 600).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_with_clock_behind_steals_no_lanes() {
    assert_no_lanes_stolen(TestDb::new(Kind::Postgres).await, "-10m", -600).await;
}
