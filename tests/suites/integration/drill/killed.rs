//! A producer process is killed repeatedly.

use std::collections::HashSet;

use outbox_test_support::{
    Kind, TestDb,
    child::Child,
    fixtures,
    load::scale,
    publisher::Recorder,
    relay::{fast_relay, pending, save_orders},
};
use rand::Rng as _;

/// Each process writes events and runs a relay with a new ID.
async fn assert_no_events_lost(kind: Kind, kills: usize, total: i64) {
    let mut db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    let mut sent = HashSet::new();
    let mut relay_ids = HashSet::new();
    let orders_per_process = (total / 2 / i64::try_from(kills).unwrap()).to_string();
    for _ in 0..kills {
        let mut child = Child::start(&[("URL", &db.url), ("LEASE", "500"), ("EMIT", &orders_per_process)]);
        relay_ids.insert(child.wait_for_relay_id().await);
        // Kill the process at a random point in its work.
        let mut remaining: usize = rand::rng().random_range(0..=150);
        if remaining > 0 {
            child
                .wait_for_line(|line| {
                    remaining -= usize::from(line.starts_with("sent ") || line == "emitted");
                    remaining == 0 || line == "emitted"
                })
                .await;
        }
        child.kill().await;
        child.read_to_end().await;
        sent.extend(child.lines_with_prefix("sent").iter().map(|line| line.split(' ').next().unwrap().to_owned()));
    }
    assert_eq!(relay_ids.len(), kills, "each process must have a new relay ID");
    // Wait for the other sessions to close, because the server may still be committing for a killed process.
    db.conn.clone().close().await.unwrap();
    db.conn = db.connect_with(1).await;
    let other_sessions = match kind {
        Kind::Postgres => {
            "SELECT count(*) FROM pg_stat_activity \
             WHERE datname = current_database() AND pid <> pg_backend_pid() AND backend_type = 'client backend'"
        }
        Kind::MariaDb => {
            "SELECT count(*) FROM information_schema.processlist WHERE db = DATABASE() AND id <> CONNECTION_ID()"
        }
        Kind::Sqlite => "SELECT 0",
    };
    db.until(other_sessions, 0).await;
    db.conn = db.connect().await;
    // Write the events that the killed processes did not commit.
    let missing = total - db.rows("outbox_events").await;
    assert!(missing >= 0);
    save_orders(&db, usize::try_from(missing / 2).unwrap(), 2).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.lanes == 64 && status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
    sent.extend(recorder.ids().iter().map(ToString::to_string));
    let log: HashSet<String> = db.log().await.into_iter().map(|event| event.event_id).collect();
    assert_eq!(i64::try_from(log.len()).unwrap(), total);
    assert_eq!(sent, log, "published events differ from committed events");
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn killed_producer_loses_no_events_on_postgres() {
    assert_no_events_lost(Kind::Postgres, 20, 5_000).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn killed_producer_loses_no_events_on_mariadb() {
    assert_no_events_lost(Kind::MariaDb, scale(5, 20), scale(1_000, 5_000)).await;
}

#[stage(drills)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_producer_loses_no_events_on_sqlite() {
    assert_no_events_lost(Kind::Sqlite, scale(5, 20), scale(1_000, 5_000)).await;
}
