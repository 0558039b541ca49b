//! A relay that cannot publish hands over its lanes, or reports the cause.

use std::{collections::BTreeSet, sync::atomic::Ordering, time::Duration};

use outbox_runtime::{
    Envelope, Relay,
    admin::{
        self,
        repair::{Audit, Change, EventRepair, Target},
        unstable::{Severity, events},
    },
    event::SKIPPED_EVENT,
    transport::PublishError,
};
use outbox_test_support::{
    TestDb, fixtures,
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};
use tokio::sync::watch;

use super::outage::Outage;

async fn wait_for_lanes(relay: &Relay, lanes: usize) {
    relay.status().wait_for(|status| status.lanes == lanes).await.unwrap();
}

/// Waits until `doctor` reports `cause` for this number of relays.
async fn wait_for_diagnosis(db: &TestDb, cause: &str, relays: usize) {
    let mut interval = tokio::time::interval(Duration::from_millis(100));
    loop {
        interval.tick().await;
        let mut findings = admin::unstable::examine(&db.conn).await.unwrap();
        findings.retain(|finding| finding.severity >= Severity::Warning && finding.found.contains(cause));
        if findings.len() == relays {
            return;
        }
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn healthy_relay_takes_over_until_partitioned_relay_recovers(db: TestDb) {
    fixtures::create_tables(&db).await;
    let outage = Outage::new();
    let partitioned = fast_relay(&db.conn, outage.clone()).start().await.unwrap();
    let healthy = fast_relay(&db.connect().await, Recorder::new()).start().await.unwrap();
    wait_for_lanes(&healthy, 32).await;
    save_orders(&db, 100, 2).await;

    let mut status = partitioned.status();
    let health = status.wait_for(|status| status.standby && status.lanes == 0).await.unwrap().health();
    assert!(health.live && !health.ready, "{health:?}");
    assert!(health.reason.unwrap().contains("connection refused"));
    wait_for_diagnosis(&db, "connection refused", 1).await;
    healthy.status().wait_for(|status| status.published == 200).await.unwrap();

    outage.is_down.store(false, Ordering::SeqCst);
    status.wait_for(|status| status.lanes == 32 && status.health().ready).await.unwrap();
    save_orders(&db, 100, 1).await;
    outage.recorder.wait_for(1).await;
    wait_for_diagnosis(&db, "connection refused", 0).await;
    partitioned.stop().await.unwrap();
    healthy.stop().await.unwrap();
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn lanes_stay_in_place_while_the_broker_is_down_for_all_relays(db: TestDb) {
    const CLAIMS: &str = "SELECT CAST(sum(fence) AS bigint) FROM outbox_lanes";
    fixtures::create_tables(&db).await;
    let lease = Duration::from_secs(4);
    let mut relays = Vec::new();
    for _ in 0..2 {
        relays.push(fast_relay(&db.connect().await, Outage::new()).lease(lease).start().await.unwrap());
    }
    wait_for_lanes(&relays[1], 32).await;
    let claims = db.count(CLAIMS).await;
    save_orders(&db, 100, 1).await;
    wait_for_diagnosis(&db, "connection refused", 2).await;
    assert!(tokio::time::timeout(lease, relays[0].status().wait_for(|status| status.lanes != 32)).await.is_err());
    assert_eq!(db.count(CLAIMS).await, claims);
    for relay in relays {
        relay.stop().await.unwrap();
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn stop_hands_over_idle_lanes_while_a_publish_is_in_flight(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 1).await;
    let gated = Gated::new();
    let relay = long_lease_relay(&db.conn, gated.clone()).start().await.unwrap();
    gated.wait_for_arrivals(1).await;
    let mut status = relay.status();
    let stopping = tokio::spawn(relay.stop());
    status.wait_for(|status| status.lanes == 1).await.unwrap();
    let next = long_lease_relay(&db.conn, Recorder::new()).start().await.unwrap();
    wait_for_lanes(&next, 63).await;
    gated.let_through(1);
    stopping.await.unwrap().unwrap();
    assert_eq!(pending(&db).await, 0);
    next.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn shutdown_timeout_cancels_publishes_and_releases_lanes(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 10, 1).await;
    let gated = Gated::new();
    let builder = long_lease_relay(&db.conn, gated.clone()).shutdown_timeout(Duration::from_secs(1));
    let relay = builder.start().await.unwrap();
    gated.wait_for_arrivals(10).await;
    let mut status = relay.status();
    relay.stop().await.unwrap();
    let has_failed = status.wait_for(|status| !status.running).await.unwrap().broker_unavailable;
    assert!(!has_failed, "the relay waited for the publish timeout");
    assert_eq!(db.count("SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NOT NULL").await, 0);
    assert_eq!(pending(&db).await, 10);
}

/// A webhook reports status 404 as `Unavailable`.
#[databases(sqlite, extended(postgres, mariadb))]
async fn lone_unavailable_event_shows_its_error_and_can_be_skipped(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 3).await[0];
    let (sender, mut failures) = watch::channel(uuid::Uuid::nil());
    let decide = move |event: &Envelope| {
        if event.context.aggregate_sequence > 1 || event.event_type == SKIPPED_EVENT {
            return Ok(());
        }
        sender.send_replace(event.context.event_id);
        Err(PublishError::unavailable("404 Not Found"))
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    while db.rows("outbox_holds").await == 0 {
        failures.changed().await.unwrap();
    }
    let event_id = *failures.borrow();
    let (event, _) = events::find(&db.conn, event_id).await.unwrap().unwrap();
    assert!(event.error.unwrap().contains("404 Not Found"));
    assert_eq!(db.count("SELECT count(*) FROM outbox_holds WHERE attempt_count > 0").await, 0);

    EventRepair::new(Target::Outbox, event_id, Change::Skip)
        .apply(&db.conn, Audit::new("ada", "obsolete"))
        .await
        .unwrap();
    publisher.recorder.wait_for(3).await;
    assert_eq!(publisher.recorder.sequences(&id.to_string()), [1, 2, 3]);
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn nine_unavailable_events_show_their_errors_and_can_be_skipped(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 9, 1).await;
    let failed = Recorder::new();
    let attempts = failed.clone();
    let decide = move |event: &Envelope| {
        if event.event_type == SKIPPED_EVENT {
            return Ok(());
        }
        attempts.record(event);
        Err(PublishError::unavailable("404 Not Found"))
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'retrying' AND attempt_count = 0", 9).await;
    for event_id in failed.ids().into_iter().collect::<BTreeSet<_>>() {
        let (event, _) = events::find(&db.conn, event_id).await.unwrap().unwrap();
        assert!(event.error.unwrap().contains("404 Not Found"));
        EventRepair::new(Target::Outbox, event_id, Change::Skip)
            .apply(&db.conn, Audit::new("ada", "obsolete"))
            .await
            .unwrap();
    }
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
}
