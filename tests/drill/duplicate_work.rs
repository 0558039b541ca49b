//! Whatever looks again for work meets what is being worked on.

use std::{collections::HashSet, time::Duration};

use outbox_runtime::Relay;

use super::{Filling, assert_once_and_in_order, fill};
use crate::{
    relay::pending,
    support::{Kind, TestDb, publisher::Recorder},
};

/// L7: reads, looks at holds and renewals as often as can be set, by two relays.
async fn nothing_is_sent_twice(kind: Kind, events: i64) {
    let db = TestDb::new(kind).await;
    fill(&db, Filling::new(1, 1_000, events / 1_000)).await;
    let recorder = Recorder::new();
    // Where two relays write in turns, a renewal may have to wait.
    let lease = Duration::from_secs(if kind == Kind::Sqlite { 15 } else { 3 });
    let mut relays = Vec::new();
    for _ in 0..2 {
        let relay = Relay::builder(db.connect_with(4).await, recorder.clone())
            .lease(lease)
            .publish_timeout(Duration::from_secs(2))
            .poll(Duration::from_millis(1), Duration::from_millis(1))
            .batch(500);
        relays.push(relay.start().await.unwrap());
    }
    recorder.wait_for(usize::try_from(events).unwrap()).await;
    for relay in &relays {
        relay.status().wait_for(|status| status.caught_up).await.unwrap();
    }
    let log = recorder.log();
    assert_eq!(i64::try_from(log.len()).unwrap(), events, "sent twice");
    assert_eq!(log.iter().map(|event| event.context.event_id).collect::<HashSet<_>>().len(), log.len());
    assert_eq!(assert_once_and_in_order(&log).len(), 1_000);
    assert_eq!(pending(&db).await, 0);
    for relay in relays {
        assert_eq!(relay.status().borrow().lost_lanes, 0);
        relay.stop().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn l7_reading_every_millisecond_sends_none_of_100_000_events_twice_on_postgres() {
    nothing_is_sent_twice(Kind::Postgres, 100_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn l7_reading_every_millisecond_sends_no_event_twice_on_mariadb() {
    nothing_is_sent_twice(Kind::MariaDb, super::scale(10_000, 100_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load test"]
async fn l7_reading_every_millisecond_sends_no_event_twice_on_sqlite() {
    nothing_is_sent_twice(Kind::Sqlite, super::scale(10_000, 100_000)).await;
}
