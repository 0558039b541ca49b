//! Relay liveness and readiness.

use std::sync::atomic::Ordering;

use outbox_runtime::{Health, relay::RelayStatus};
use outbox_test_support::{
    Kind, TestDb, fixtures,
    publisher::Recorder,
    relay::{fast_relay, save_orders},
};

use super::outage::Outage;

async fn wait_for_health(
    status: &mut tokio::sync::watch::Receiver<RelayStatus>,
    condition: impl Fn(&Health) -> bool,
) -> Health {
    status.wait_for(|status| condition(&status.health())).await.unwrap().health()
}

fn is_unready(health: &Health, prefix: &str) -> bool {
    !health.ready && health.reason.as_deref().is_some_and(|reason| reason.starts_with(prefix))
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn relay_is_not_ready_during_broker_or_database_outage() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let outage = Outage::new();
    outage.is_down.store(false, Ordering::SeqCst);
    let relay = fast_relay(&db.connect().await, outage.clone()).start().await.unwrap();
    let mut status = relay.status();
    let healthy = wait_for_health(&mut status, |health| health.ready).await;
    assert_eq!((healthy.live, healthy.reason), (true, None));

    outage.is_down.store(true, Ordering::SeqCst);
    save_orders(&db, 1, 1).await;
    assert!(wait_for_health(&mut status, |health| is_unready(health, "the broker is unavailable: ")).await.live);
    outage.is_down.store(false, Ordering::SeqCst);
    wait_for_health(&mut status, |health| health.ready).await;

    db.run("ALTER TABLE outbox_relays RENAME TO hidden_table").await;
    assert!(wait_for_health(&mut status, |health| is_unready(health, "the database is unavailable: ")).await.live);
    db.run("ALTER TABLE hidden_table RENAME TO outbox_relays").await;
    wait_for_health(&mut status, |health| health.ready).await;

    // As with a missing privilege after an upgrade, leases are renewed but reads fail.
    db.run("ALTER TABLE outbox_repairs RENAME TO hidden_table").await;
    save_orders(&db, 1, 1).await;
    assert!(wait_for_health(&mut status, |health| is_unready(health, "database operations are failing: ")).await.live);
    db.run("ALTER TABLE hidden_table RENAME TO outbox_repairs").await;
    wait_for_health(&mut status, |health| health.ready).await;

    relay.stop().await.unwrap();
    let stopped = wait_for_health(&mut status, |health| !health.live).await;
    assert_eq!(stopped.reason.as_deref(), Some("the relay has stopped"));
}

#[tokio::test]
async fn dropped_relay_is_not_live() {
    let db = TestDb::new(Kind::Sqlite).await;
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    assert!(relay.health().live);
    let mut status = relay.status();
    drop(relay);
    let stopped = wait_for_health(&mut status, |health| !health.live).await;
    assert!(!stopped.ready && stopped.reason.is_some());
}

#[stage(extended)]
#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn read_failure_clears_when_relay_loses_all_lanes() {
    let db = TestDb::new(Kind::Postgres).await;
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    let mut status = relay.status();
    db.run("ALTER TABLE outbox_repairs RENAME TO hidden_table").await;
    wait_for_health(&mut status, |health| is_unready(health, "database operations are failing: ")).await;
    // Without lanes, there is no successful read that could clear the failure.
    db.run(
        "UPDATE outbox_lanes SET fence = fence + 1, claimed_by = 'another', claim_until = now() + interval '1 hour'",
    )
    .await;
    status.wait_for(|status| status.lanes == 0).await.unwrap();
    db.run("ALTER TABLE hidden_table RENAME TO outbox_repairs").await;
    assert!(wait_for_health(&mut status, |health| health.ready).await.live);
    relay.stop().await.unwrap();
}
