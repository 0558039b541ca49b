//! A relay process is suspended for longer than its lease.

use std::time::Duration;

use outbox_test_support::{
    Kind, TestDb,
    child::Child,
    fixtures,
    publisher::Gated,
    relay::{fast_relay, long_lease_relay, pending, save_orders},
    signal::Signal,
};

use super::assert_once_and_in_order;

async fn assert_frozen_relay_is_fenced(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 5, 10).await;
    let dir = tempfile::tempdir().unwrap();
    let gate = dir.path().join("open");
    let mut frozen = Child::start(&[("URL", &db.url), ("LEASE", "1500"), ("GATE", gate.to_str().unwrap())]);
    let id = frozen.wait_for_relay_id().await;
    let mut sends = 0;
    // Wait until one event of each aggregate is in flight.
    frozen
        .wait_for_line(|line| {
            sends += usize::from(line.starts_with("sending "));
            sends == 5
        })
        .await;
    frozen.signal(Signal::STOP);
    let gated = Gated::new();
    // Use a long lease. With frequent heartbeats, the successor would hand lanes back once the frozen relay resumes.
    let successor = long_lease_relay(&db.conn, gated.clone()).start().await.unwrap();
    assert_ne!(successor.id(), id);
    successor.status().wait_for(|status| status.lanes == 64).await.unwrap();
    gated.wait_for_arrivals(5).await;
    assert_eq!(db.count("SELECT count(*) FROM outbox_lanes WHERE fence = 2").await, 64);

    // Acknowledge the in-flight events as soon as the frozen relay resumes.
    std::fs::write(&gate, "").unwrap();
    frozen.signal(Signal::CONT);
    frozen.wait_for_line(|line| line.contains("lease lost")).await;
    let mut lanes = 1;
    frozen
        .wait_for_line(|line| {
            lanes += usize::from(line.contains("lease lost"));
            lanes == 64
        })
        .await;
    assert_eq!(pending(&db).await, 50, "the former owner completed events after losing its lease");
    assert_eq!(frozen.lines_with_prefix("sending").len(), 5, "published after the lease expired: {:#?}", frozen.output);
    frozen.kill().await;
    frozen.read_to_end().await;
    assert_eq!(frozen.lines_with_prefix("sending").len(), 5, "{:#?}", frozen.output);
    assert!(!frozen.lines_with_prefix("sent").is_empty(), "expected late acknowledgements: {:#?}", frozen.output);

    gated.let_through(1_000);
    gated.recorder.wait_for(50).await;
    successor.status().wait_for(|status| status.caught_up).await.unwrap();
    successor.stop().await.unwrap();
    assert_eq!(assert_once_and_in_order(&gated.recorder.log()).len(), 5);
    assert_eq!(pending(&db).await, 0);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_resumed_after_lease_expiry_completes_nothing_on_postgres() {
    assert_frozen_relay_is_fenced(TestDb::new(Kind::Postgres).await).await;
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires MariaDB"]
async fn relay_resumed_after_lease_expiry_completes_nothing_on_mariadb() {
    assert_frozen_relay_is_fenced(TestDb::new(Kind::MariaDb).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn default_relay_id_is_unique_per_start() {
    let db = TestDb::new(Kind::Postgres).await;
    let mut ids = std::collections::HashSet::new();
    for _ in 0..3 {
        let mut child = Child::start(&[("URL", &db.url), ("LEASE", "300")]);
        ids.insert(child.wait_for_relay_id().await);
        child.kill().await;
    }
    for _ in 0..3 {
        let relay = fast_relay(&db.conn, Gated::new()).lease(Duration::from_secs(2)).start().await.unwrap();
        ids.insert(relay.id().to_owned());
        relay.stop().await.unwrap();
    }
    assert_eq!(ids.len(), 6);
}
