//! A holder that was stopped longer than its lease.

use std::time::Duration;

use super::{assert_once_and_in_order, child::Child};
use crate::{
    fixtures,
    relay::{orders, patient, pending, quick},
    support::{Kind, TestDb, publisher::Gated, signal::Signal},
};

async fn a_stopped_holder_marks_nothing_and_says_so(db: TestDb) {
    fixtures::create_tables(&db).await;
    orders(&db, 5, 10).await;
    let dir = tempfile::tempdir().unwrap();
    let gate = dir.path().join("open");
    let mut holder = Child::start(&[("URL", &db.url), ("LEASE", "1500"), ("GATE", gate.to_str().unwrap())]);
    let id = holder.relay().await;
    let mut sends = 0;
    // One of each aggregate is on its way.
    holder
        .hear(|line| {
            sends += usize::from(line.starts_with("sends "));
            sends == 5
        })
        .await;
    holder.signal(Signal::STOP);
    let gated = Gated::new();
    // One that soon looks again who lives would share the lanes with the holder once that is awake.
    let successor = patient(&db.conn, gated.clone()).start().await.unwrap();
    assert_ne!(successor.id(), id);
    successor.status().wait_for(|status| status.lanes == 64).await.unwrap();
    gated.wait_for_arrivals(5).await;
    assert_eq!(db.count("SELECT count(*) FROM outbox_lanes WHERE fence = 2").await, 64);

    // What was on its way is acknowledged in the moment in which the holder wakes.
    std::fs::write(&gate, "").unwrap();
    holder.signal(Signal::CONT);
    holder.hear(|line| line.contains("lease lost")).await;
    let mut lanes = 1;
    holder
        .hear(|line| {
            lanes += usize::from(line.contains("lease lost"));
            lanes == 64
        })
        .await;
    assert_eq!(pending(&db).await, 50, "it has marked what its successor is sending");
    assert_eq!(holder.all_that("sends").len(), 5, "nothing is sent after the lease: {:#?}", holder.said);
    holder.kill().await;
    holder.hear_all().await;
    assert_eq!(holder.all_that("sends").len(), 5, "{:#?}", holder.said);
    assert!(!holder.all_that("sent").is_empty(), "the acknowledgements came late: {:#?}", holder.said);

    gated.let_through(1_000);
    gated.recorder.wait_for(50).await;
    successor.status().wait_for(|status| status.caught_up).await.unwrap();
    successor.stop().await.unwrap();
    assert_eq!(assert_once_and_in_order(&gated.recorder.log()).len(), 5);
    assert_eq!(pending(&db).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_stopped_holder_that_wakes_after_its_lease_marks_nothing_on_postgres() {
    a_stopped_holder_marks_nothing_and_says_so(TestDb::new(Kind::Postgres).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn a_stopped_holder_that_wakes_after_its_lease_marks_nothing_on_mariadb() {
    a_stopped_holder_marks_nothing_and_says_so(TestDb::new(Kind::MariaDb).await).await;
}

/// The default name of a relay is new at each start, also of the same program.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn each_start_of_a_program_has_a_relay_id_of_its_own() {
    let db = TestDb::new(Kind::Postgres).await;
    let mut ids = std::collections::HashSet::new();
    for _ in 0..3 {
        let mut child = Child::start(&[("URL", &db.url), ("LEASE", "300")]);
        ids.insert(child.relay().await);
        child.kill().await;
    }
    for _ in 0..3 {
        let relay = quick(&db.conn, Gated::new()).lease(Duration::from_secs(2)).start().await.unwrap();
        ids.insert(relay.id().to_owned());
        relay.stop().await.unwrap();
    }
    assert_eq!(ids.len(), 6);
}
