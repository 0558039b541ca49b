//! Fairness in a lane that contains one aggregate with a large backlog and many held aggregates.

use std::time::{Duration, Instant};

use outbox_test_support::{
    Kind, TestDb,
    load::{FillSpec, fill, report, scale},
    proxy::Wiretap,
    publisher::Recorder,
    relay::{fast_relay, hold_for_an_hour},
};

use super::{SlowPublisher, assert_once_and_in_order};

/// Queues `backlog` events of one aggregate that take 100 ms each, then `backlog` aggregates with one held event
/// each, then 1,000 ordinary events.
async fn assert_others_are_not_starved(kind: Kind, backlog: i64) {
    let db = TestDb::with_one_lane(kind).await;
    fill(&db, FillSpec::new(1, 1, backlog)).await;
    fill(&db, FillSpec::new(1_000_000, backlog, 1)).await;
    hold_for_an_hour(&db, "aggregate_id <> '1'").await;
    fill(&db, FillSpec::new(2, 250, 4)).await;
    let slow =
        |event: &outbox_runtime::Envelope| (event.context.aggregate_id == "1").then_some(Duration::from_millis(100));
    let others = Recorder::new();
    let others_recorder = others.clone();
    let delay = move |event: &outbox_runtime::Envelope| {
        let slow = slow(event);
        if slow.is_none() {
            others_recorder.record(event);
        }
        slow
    };
    let publisher = SlowPublisher { recorder: Recorder::new(), delay };
    let started = Instant::now();
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    others.wait_for(1_000).await;
    let elapsed = started.elapsed();
    fill(&db, FillSpec::new(3_000, 250, 4)).await;
    let second_started = Instant::now();
    others.wait_for(2_000).await;
    report(&format!(
        "{kind:?}: published 1,000 events behind {backlog} pending and {backlog} held in {elapsed:?}, \
         and 1,000 more in {:?}",
        second_started.elapsed()
    ));
    // The `overhead` benchmark measures the delay.
    let sent = i64::try_from(publisher.recorder.sequences("1").len()).unwrap();
    assert!(sent < backlog / 10, "the others waited for {sent} events of the slow aggregate");
    publisher.recorder.wait_for(2_002).await;
    assert_once_and_in_order(&others.log());
    assert_once_and_in_order(&publisher.recorder.log());
    assert!(publisher.recorder.sequences("1").len() > 1, "the slow aggregate made no progress");
    drop(relay);
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn hot_and_parked_aggregates_do_not_starve_others_on_postgres() {
    assert_others_are_not_starved(Kind::Postgres, scale(20_000, 100_000)).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn hot_and_parked_aggregates_do_not_starve_others_on_mariadb() {
    assert_others_are_not_starved(Kind::MariaDb, scale(3_000, 20_000)).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hot_and_parked_aggregates_do_not_starve_others_on_sqlite() {
    assert_others_are_not_starved(Kind::Sqlite, scale(3_000, 20_000)).await;
}

/// A fast broker empties the aggregate queue during a single read. The relay must still prefetch by sequence.
#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn hot_aggregate_is_prefetched_with_fast_broker() {
    let db = TestDb::with_one_lane(Kind::Postgres).await;
    fill(&db, FillSpec::new(1, 1, 20_000)).await;
    let tap = Wiretap::start(db.address().to_owned()).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&tap.pool(&db, 4).await, recorder.clone()).start().await.unwrap();
    recorder.wait_for(20_000).await;
    relay.stop().await.unwrap();
    assert_eq!(assert_once_and_in_order(&recorder.log())["1"], 20_000);
    let statements = tap.take();
    let count = |part: &str| statements.iter().filter(|sql| sql.contains(part)).count();
    let prefetches = count("aggregate_sequence > $3");
    let scans = count("AS known (event_id)");
    report(&format!("{prefetches} prefetches, {scans} lane scans"));
    assert!(prefetches > 20, "{prefetches} prefetches, {scans} lane scans");
}
