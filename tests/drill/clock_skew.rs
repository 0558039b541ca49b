//! A process whose clock is wrong.

use std::time::{Duration, Instant};

use super::{assert_in_order, child::Child};
use crate::{
    fixtures,
    relay::{orders, quick},
    support::{Kind, TestDb, publisher::Recorder},
};

/// The library that gives a process another clock; `tests/run` installs it.
pub fn faked(offset: &str) -> Vec<(&'static str, String)> {
    let machine = std::env::consts::ARCH;
    let library = format!("/usr/lib/{machine}-linux-gnu/faketime/libfaketimeMT.so.1");
    assert!(std::path::Path::new(&library).exists(), "faketime is not installed: start the tests with `tests/run`");
    // Timers wait by the monotonic clock, which no wrong date changes.
    vec![("LD_PRELOAD", library), ("FAKETIME", offset.to_owned()), ("FAKETIME_DONT_FAKE_MONOTONIC", "1".into())]
}

async fn a_wrong_clock_takes_nothing_over(db: TestDb, offset: &str, seconds: i64) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let lease = Duration::from_secs(4);
    let holder = quick(&db.conn, recorder.clone()).lease(lease).start().await.unwrap();
    let mut status = holder.status();
    status.wait_for(|status| status.lanes == 64).await.unwrap();
    let environment = faked(offset);
    let environment: Vec<(&str, &str)> = environment.iter().map(|(name, value)| (*name, value.as_str())).collect();
    let mut child = Child::start_with(&[("URL", &db.url), ("LEASE", "4000")], &environment);
    child.relay().await;
    let clock: i64 = child.all_that("clock")[0].parse().unwrap();
    assert!((clock - chrono::Utc::now().timestamp() - seconds).abs() < 30, "its clock is not wrong");
    // It has its share, handed over and not taken.
    status.wait_for(|status| status.lanes == 32 && status.live_relays == 2).await.unwrap();
    orders(&db, 40, 5).await;
    super::until(&db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 0).await;
    assert_eq!(status.borrow().lost_lanes, 0, "a live holder lost a lane");
    assert_eq!(db.count("SELECT max(fence) FROM outbox_lanes").await, 2);
    assert_eq!(status.borrow().live_relays, 2);
    // Its leases end by the database's clock, too.
    child.kill().await;
    let killed = Instant::now();
    status.wait_for(|status| status.lanes == 64).await.unwrap();
    assert!(killed.elapsed() < lease * 3, "free after {:?}", killed.elapsed());
    assert_eq!(status.borrow().lost_lanes, 0);
    child.hear_all().await;
    let sent = child.all_that("sent").len();
    assert!(sent > 0 && sent + recorder.log().len() == 200, "each once: {sent} and {}", recorder.log().len());
    assert_in_order(&recorder.log());
    holder.stop().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn l1_a_clock_ten_minutes_ahead_takes_nothing_over_on_postgres() {
    a_wrong_clock_takes_nothing_over(TestDb::new(Kind::Postgres).await, "+10m", 600).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn l1_a_clock_ten_minutes_ahead_takes_nothing_over_on_mariadb() {
    a_wrong_clock_takes_nothing_over(TestDb::new(Kind::MariaDb).await, "+10m", 600).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn l1_a_clock_ten_minutes_behind_takes_nothing_over() {
    a_wrong_clock_takes_nothing_over(TestDb::new(Kind::Postgres).await, "-10m", -600).await;
}
