//! A relay recovers the lanes of a claim that committed without the relay learning of it.

use std::time::Duration;

use outbox_runtime::testing::fault::{Fault, FaultPoint, arm};
use outbox_test_support::{Kind, TestDb, proxy::Wiretap, publisher::Recorder, relay::long_lease_relay};
use tokio::time::timeout;

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn claim_retried_after_a_lost_connection_keeps_its_lanes() {
    let db = TestDb::new(Kind::Postgres).await;
    let (tap, pool) = Wiretap::on(&db).await;
    tap.withhold_replies(Some("SKIP LOCKED"));
    let (relay, ()) = tokio::join!(long_lease_relay(&pool, Recorder::new()).start(), async {
        tap.wait_for_withheld(1).await;
        tap.lose_reply();
    });
    let relay = relay.unwrap();
    assert_eq!(db.count("SELECT count(claimed_by) FROM outbox_lanes").await, 64);
    assert_eq!(relay.status().wait_for(|status| status.live_relays > 0).await.unwrap().lanes, 64);
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
#[ignore = "arms a process-wide fault; requires nextest"]
async fn lanes_of_a_failed_claim_are_recovered_before_they_expire(db: TestDb) {
    // A lease without an end never expires.
    db.run("UPDATE outbox_lanes SET claimed_by = 'other'").await;
    let builder = long_lease_relay(&db.conn, Recorder::new()).lease(Duration::from_secs(12));
    let relay = builder.publish_timeout(Duration::from_secs(1)).start().await.unwrap();
    let mut failure = arm(FaultPoint::AfterClaim, Fault::Error, 1);
    db.run("UPDATE outbox_lanes SET claimed_by = NULL WHERE lane < 10").await;
    failure.reached().await;
    db.run("UPDATE outbox_lanes SET claim_until = NULL").await;

    let mut status = relay.status();
    let recovered = timeout(Duration::from_secs(30), status.wait_for(|status| status.lanes > 0));
    assert_eq!(recovered.await.expect("the lanes stayed idle").unwrap().lanes, 10);
    relay.stop().await.unwrap();
}
