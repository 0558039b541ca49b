//! A program that is killed again and again.

use std::collections::HashSet;

use rand::Rng as _;

use super::{child::Child, scale};
use crate::{
    fixtures,
    relay::{orders, pending, quick},
    support::{Kind, TestDb, publisher::Recorder},
};

/// X4: it writes and relays; each start has a relay of another name.
async fn a_killed_producer_leaves_nothing_behind(kind: Kind, kills: usize, all: i64) {
    let mut db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    let (mut sent, mut relays) = (HashSet::new(), HashSet::new());
    let each = (all / 2 / i64::try_from(kills).unwrap()).to_string();
    for _ in 0..kills {
        let mut child = Child::start(&[("URL", &db.url), ("LEASE", "500"), ("EMIT", &each)]);
        relays.insert(child.relay().await);
        // Somewhere between its start and the end of what it has to do.
        let mut left: usize = rand::rng().random_range(0..=150);
        if left > 0 {
            child
                .hear(|line| {
                    left -= usize::from(line.starts_with("sent ") || line == "emitted");
                    left == 0 || line == "emitted"
                })
                .await;
        }
        child.kill().await;
        child.hear_all().await;
        sent.extend(child.all_that("sent").iter().map(|line| line.split(' ').next().unwrap().to_owned()));
    }
    assert_eq!(relays.len(), kills, "a new name at each start");
    // The server may still be at the last commit of a process that is gone.
    db.conn.clone().close().await.unwrap();
    db.conn = db.connect_with(1).await;
    let others = match kind {
        Kind::Postgres => {
            "SELECT count(*) FROM pg_stat_activity \
             WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        }
        Kind::MariaDb => {
            "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()"
        }
        Kind::Sqlite => "SELECT 0",
    };
    db.until(others, 0).await;
    db.conn = db.connect().await;
    // What was not written is written now.
    let missing = all - db.rows("outbox_events").await;
    assert!(missing >= 0);
    orders(&db, usize::try_from(missing / 2).unwrap(), 2).await;
    let recorder = Recorder::new();
    let relay = quick(&db.conn, recorder.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.lanes == 64 && status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
    sent.extend(recorder.ids().iter().map(ToString::to_string));
    let log: HashSet<String> = db.log().await.into_iter().map(|event| event.event_id).collect();
    assert_eq!(i64::try_from(log.len()).unwrap(), all);
    assert_eq!(sent, log, "each event that was committed was published, and nothing else");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn x4_a_producer_killed_twenty_times_loses_none_of_5_000_events_on_postgres() {
    a_killed_producer_leaves_nothing_behind(Kind::Postgres, 20, 5_000).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn x4_a_producer_killed_again_and_again_loses_nothing_on_mariadb() {
    a_killed_producer_leaves_nothing_behind(Kind::MariaDb, scale(5, 20), scale(1_000, 5_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "load test"]
async fn x4_a_producer_killed_again_and_again_loses_nothing_on_sqlite() {
    a_killed_producer_leaves_nothing_behind(Kind::Sqlite, scale(5, 20), scale(1_000, 5_000)).await;
}
