//! Polling must not pick up events that are already being published.

use std::{collections::HashSet, time::Duration};

use outbox_runtime::Relay;
use outbox_test_support::{
    Kind, TestDb,
    load::{FillSpec, fill, scale},
    publisher::Recorder,
    relay::pending,
};

use super::assert_once_and_in_order;

/// Two relays drain a backlog with a 1 ms poll interval.
async fn assert_no_duplicates(kind: Kind, events: i64) {
    let db = TestDb::new(kind).await;
    fill(&db, FillSpec::new(1, 1_000, events / 1_000)).await;
    let recorder = Recorder::new();
    // SQLite serializes writers, so a lease renewal may have to wait.
    let lease = Duration::from_secs(if kind == Kind::Sqlite { 15 } else { 3 });
    let mut relays = Vec::new();
    for _ in 0..2 {
        let relay = Relay::builder(db.connect_with(4).await, recorder.clone())
            .lease(lease)
            .publish_timeout(Duration::from_secs(2))
            .poll_interval(Duration::from_millis(1), Duration::from_millis(1))
            .fetch_size(500);
        relays.push(relay.start().await.unwrap());
    }
    recorder.wait_for(usize::try_from(events).unwrap()).await;
    for relay in &relays {
        relay.status().wait_for(|status| status.caught_up).await.unwrap();
    }
    let log = recorder.log();
    assert_eq!(i64::try_from(log.len()).unwrap(), events, "an event was published twice");
    assert_eq!(log.iter().map(|event| event.context.event_id).collect::<HashSet<_>>().len(), log.len());
    assert_eq!(assert_once_and_in_order(&log).len(), 1_000);
    assert_eq!(pending(&db).await, 0);
    for relay in relays {
        assert_eq!(relay.status().borrow().lost_lanes, 0);
        relay.stop().await.unwrap();
    }
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn rapid_polling_publishes_no_duplicates_on_postgres() {
    assert_no_duplicates(Kind::Postgres, 100_000).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn rapid_polling_publishes_no_duplicates_on_mariadb() {
    assert_no_duplicates(Kind::MariaDb, scale(10_000, 100_000)).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rapid_polling_publishes_no_duplicates_on_sqlite() {
    assert_no_duplicates(Kind::Sqlite, scale(10_000, 100_000)).await;
}
