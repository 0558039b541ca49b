//! Lane handover after a graceful stop, a dropped relay or a takeover.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use outbox_runtime::{
    Envelope,
    testing::fault::{Fault, FaultPoint, arm},
    transport::PublishError,
};
use outbox_test_support::{
    Kind, TestDb, fixtures,
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, lane_of, long_lease_relay, pending, save_orders},
};
use uuid::Uuid;

#[databases(sqlite, postgres, mariadb)]
async fn stop_completes_in_flight_events_and_releases_lanes(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 10, 3).await;
    let gated = Gated::new();
    let relay = long_lease_relay(&db.conn, gated.clone()).start().await.unwrap();
    gated.wait_for_arrivals(10).await;
    let mut status = relay.status();
    let stopping = tokio::spawn(relay.stop());
    status.wait_for(|status| status.stopping).await.unwrap();
    gated.let_through(1_000);
    stopping.await.unwrap().unwrap();
    // Only the first event of each aggregate was in flight, and no further publish started.
    assert_eq!(gated.recorder.log().len(), 10);
    assert_eq!(pending(&db).await, 20);
    assert_eq!(db.count("SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NOT NULL").await, 0);
    let next = fast_relay(&db.conn, gated.clone()).start().await.unwrap();
    gated.recorder.wait_for(30).await;
    for id in ids {
        assert_eq!(gated.recorder.sequences(&id.to_string()), [1, 2, 3]);
    }
    next.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
#[ignore = "arms a process-wide fault; requires nextest"]
async fn stop_releases_holds_despite_transient_database_error(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 10, 3).await;
    let rejected = Arc::new(Mutex::new(BTreeSet::new()));
    let decide = move |event: &Envelope| {
        let id = event.context.event_id;
        let sequence = event.context.aggregate_sequence;
        let is_bad = sequence == 1 && rejected.lock().unwrap().insert(id);
        if is_bad { Err(PublishError::rejected_retryable("not yet")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let mut failed = arm(FaultPoint::DuringRelease, Fault::Error, 1);
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    // Some aggregates may finish before the first event of another is accepted.
    let heads = || publisher.recorder.log().iter().filter(|event| event.context.aggregate_sequence == 1).count();
    let mut min_published = 10;
    while heads() < 10 {
        publisher.recorder.wait_for(min_published).await;
        min_published += 1;
    }
    relay.stop().await.unwrap();
    failed.reached().await;
    let flagged = db.count("SELECT count(*) FROM outbox_pending WHERE held").await;
    assert_eq!((flagged, db.rows("outbox_holds").await), (0, 0));
    let next = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    publisher.recorder.wait_for(30).await;
    for id in ids {
        assert_eq!(publisher.recorder.sequences(&id.to_string()), [1, 2, 3]);
    }
    next.stop().await.unwrap();
}

/// Covers both unsent events and events that were acknowledged but not completed.
#[databases(sqlite, postgres, mariadb)]
async fn successor_republishes_events_with_same_ids(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 20, 5).await;
    let first = Recorder::new();
    let dropped = fast_relay(&db.conn, first.clone()).start().await.unwrap();
    first.wait_for(30).await;
    drop(dropped);
    let second = Recorder::new();
    let relay = fast_relay(&db.conn, second.clone()).start().await.unwrap();
    relay.status().wait_for(|status| status.caught_up && status.lanes == 64).await.unwrap();
    assert_eq!(pending(&db).await, 0);
    let all: BTreeSet<Uuid> = first.ids().into_iter().chain(second.ids()).collect();
    assert_eq!(all.len(), 100, "no event may be lost, and duplicates must keep their ID");
    relay.stop().await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn second_relay_gets_half_of_lanes_within_two_renewals(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 100, 20).await;
    let recorder = Recorder::new();
    let lease = Duration::from_secs(6);
    let first = fast_relay(&db.conn, recorder.clone()).lease(lease).relay_id("first").start().await.unwrap();
    assert_eq!(first.status().wait_for(|status| status.lanes > 0).await.unwrap().lanes, 64);
    let other = db.connect().await;
    let started = std::time::Instant::now();
    let second = fast_relay(&other, recorder.clone()).lease(lease).relay_id("second").start().await.unwrap();
    second.status().wait_for(|status| status.lanes == 32).await.unwrap();
    assert!(started.elapsed() < lease / 3 * 2, "rebalancing took {:?}", started.elapsed());
    first.status().wait_for(|status| status.lanes == 32).await.unwrap();
    assert_eq!(db.count("SELECT count(*) FROM outbox_lanes WHERE claimed_by = 'second'").await, 32);
    first.status().wait_for(|status| status.caught_up).await.unwrap();
    second.status().wait_for(|status| status.caught_up).await.unwrap();
    for id in ids {
        assert_eq!(
            recorder.sequences(&id.to_string()),
            (1..=20).collect::<Vec<_>>(),
            "handover must not duplicate or reorder events"
        );
    }
    // The remaining relay reclaims all lanes.
    second.stop().await.unwrap();
    first.status().wait_for(|status| status.lanes == 64).await.unwrap();
    first.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn relay_completes_nothing_after_lane_takeover(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 3).await[0];
    let lane = lane_of(&db, id).await;
    let gated = Gated::new();
    let relay = fast_relay(&db.conn, gated.clone()).start().await.unwrap();
    gated.wait_for_arrivals(1).await;
    // Simulate a takeover while the first event is in flight.
    let far_future = match db.kind {
        Kind::Postgres => "clock_timestamp() + interval '1 hour'",
        Kind::Sqlite => "9999999999999999",
        Kind::MariaDb => "UTC_TIMESTAMP(6) + INTERVAL 1 HOUR",
    };
    db.run(&format!(
        "UPDATE outbox_lanes SET claimed_by = 'successor', claim_until = {far_future}, fence = fence + 1 \
         WHERE lane = {lane}"
    ))
    .await;
    gated.let_through(100);
    let mut status = relay.status();
    status.wait_for(|status| status.lost_lanes == 1 && status.in_memory == 0).await.unwrap();
    assert_eq!(status.borrow().published, 0);
    assert_eq!(pending(&db).await, 3, "the acknowledged event must stay pending for the successor");
    assert!(gated.recorder.sequences(&id.to_string()).len() <= 3);
    relay.stop().await.unwrap();
    assert_eq!(
        db.texts(&format!("SELECT claimed_by FROM outbox_lanes WHERE lane = {lane}")).await,
        ["successor"],
        "stop must not release another relay's lane"
    );
}

/// Renewals continue while publishing takes longer than the lease.
#[databases(sqlite, postgres, mariadb)]
async fn lease_is_renewed_during_slow_publish(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    let gated = Gated::new();
    let relay = fast_relay(&db.conn, gated.clone())
        .lease(Duration::from_millis(300))
        .publish_timeout(Duration::from_millis(200))
        .start()
        .await
        .unwrap();
    // Three attempts time out, which takes at least two leases.
    gated.wait_for_arrivals(4).await;
    assert_eq!(relay.status().borrow().lost_lanes, 0);
    assert_eq!(relay.status().borrow().lanes, 64);
    gated.let_through(1);
    relay.status().wait_for(|status| status.published == 1).await.unwrap();
    assert_eq!(gated.recorder.log().len(), 1);
    relay.stop().await.unwrap();
}
