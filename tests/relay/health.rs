//! What a probe is told of a relay, and why.

use std::sync::atomic::Ordering;

use outbox_runtime::{Health, RelayStatus};

use super::{orders, outage::Outage, quick};
use crate::{
    fixtures,
    support::{Kind, TestDb, publisher::Recorder},
};

async fn until(status: &mut tokio::sync::watch::Receiver<RelayStatus>, is_so: impl Fn(&Health) -> bool) -> Health {
    status.wait_for(|status| is_so(&status.health())).await.unwrap().health()
}

fn says(health: &Health, why: &str) -> bool {
    !health.ready && health.reason.as_deref().is_some_and(|reason| reason.starts_with(why))
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn a_relay_is_not_ready_while_the_broker_or_the_database_is_away() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let outage = Outage::new();
    outage.is_down.store(false, Ordering::SeqCst);
    let relay = quick(&db.connect().await, outage.clone()).start().await.unwrap();
    let mut status = relay.status();
    let good = until(&mut status, |health| health.ready).await;
    assert_eq!((good.live, good.reason), (true, None));

    outage.is_down.store(true, Ordering::SeqCst);
    orders(&db, 1, 1).await;
    assert!(until(&mut status, |health| says(health, "the broker is unavailable: ")).await.live);
    outage.is_down.store(false, Ordering::SeqCst);
    until(&mut status, |health| health.ready).await;

    db.run("ALTER TABLE outbox_relays RENAME TO away").await;
    assert!(until(&mut status, |health| says(health, "the database is unavailable: ")).await.live);
    db.run("ALTER TABLE away RENAME TO outbox_relays").await;
    until(&mut status, |health| health.ready).await;

    // A right that an upgrade has forgotten: leases are renewed, and nothing is published.
    db.run("ALTER TABLE outbox_repairs RENAME TO away").await;
    orders(&db, 1, 1).await;
    assert!(until(&mut status, |health| says(health, "database operations are failing: ")).await.live);
    db.run("ALTER TABLE away RENAME TO outbox_repairs").await;
    until(&mut status, |health| health.ready).await;

    relay.stop().await.unwrap();
    let ended = until(&mut status, |health| !health.live).await;
    assert_eq!(ended.reason.as_deref(), Some("the relay has stopped"));
}

#[tokio::test]
async fn a_relay_that_has_ended_is_not_live() {
    let db = TestDb::new(Kind::Sqlite).await;
    let relay = quick(&db.conn, Recorder::new()).start().await.unwrap();
    assert!(relay.health().live);
    let mut status = relay.status();
    drop(relay);
    let ended = until(&mut status, |health| !health.live).await;
    assert!(!ended.ready && ended.reason.is_some());
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn a_relay_whose_lanes_have_gone_meanwhile_is_well_again() {
    let db = TestDb::new(Kind::Postgres).await;
    let relay = quick(&db.conn, Recorder::new()).start().await.unwrap();
    let mut status = relay.status();
    db.run("ALTER TABLE outbox_repairs RENAME TO away").await;
    until(&mut status, |health| says(health, "database operations are failing: ")).await;
    // Nothing is left that it could read and find right.
    db.run(
        "UPDATE outbox_lanes SET fence = fence + 1, claimed_by = 'another', claim_until = now() + interval '1 hour'",
    )
    .await;
    status.wait_for(|status| status.lanes == 0).await.unwrap();
    db.run("ALTER TABLE away RENAME TO outbox_repairs").await;
    assert!(until(&mut status, |health| health.ready).await.live);
    relay.stop().await.unwrap();
}
