//! Lane leases: each claim gets a new fence, and expiry uses the database clock.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    publisher::Recorder,
    relay::{fast_relay, save_orders},
    retention::age,
};
use uuid::Uuid;

#[databases(sqlite, postgres, mariadb)]
async fn concurrently_started_relays_share_lanes_evenly(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let mut pools = Vec::new();
    for _ in 0..4 {
        pools.push(db.connect_with(3).await);
    }
    let starts = pools.iter().map(|pool| fast_relay(pool, recorder.clone()).start());
    let relays: Vec<_> = futures_util::future::join_all(starts).await.into_iter().map(Result::unwrap).collect();
    for relay in &relays {
        relay.status().wait_for(|status| status.lanes == 16 && status.live_relays == 4).await.unwrap();
    }
    let owners = db.texts("SELECT claimed_by FROM outbox_lanes ORDER BY lane").await;
    assert_eq!(owners.len(), 64);
    let expected: BTreeSet<String> = relays.iter().map(|relay| relay.id().to_owned()).collect();
    assert_eq!(owners.into_iter().collect::<BTreeSet<_>>(), expected);
    save_orders(&db, 50, 2).await;
    recorder.wait_for(100).await;
    for relay in relays {
        relay.stop().await.unwrap();
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn each_claim_increments_fence(db: TestDb) {
    fixtures::create_tables(&db).await;
    for round in 1..=3 {
        let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
        assert_eq!(db.count("SELECT min(fence) FROM outbox_lanes").await, round);
        assert_eq!(db.count("SELECT max(fence) FROM outbox_lanes").await, round);
        relay.stop().await.unwrap();
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn failed_claim_does_not_discard_renewal_of_other_lanes(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.lanes == 64).await.unwrap();
    // A claim increments the fence, so this constraint makes claiming lane 0 fail.
    let check = "ALTER TABLE outbox_lanes ADD CONSTRAINT refusal CHECK (fence <= 2)";
    let trigger = "CREATE TRIGGER refusal BEFORE UPDATE ON outbox_lanes WHEN NEW.fence > 2 \
        BEGIN SELECT RAISE(ABORT, 'refusal'); END";
    db.run(db.by_kind(trigger, check, check)).await;
    db.run("UPDATE outbox_lanes SET claimed_by = NULL, claim_until = NULL, fence = 2 WHERE lane = 0").await;
    let violated_constraint = |status: &outbox_runtime::relay::RelayStatus| {
        status.last_error.as_deref().is_some_and(|error| error.contains("refusal"))
    };
    status.wait_for(violated_constraint).await.unwrap();
    let in_other_lane =
        |id: &Uuid| outbox_runtime::relay::lane_of("order", &id.to_string(), 64).is_some_and(|lane| lane > 0);
    let started = Instant::now();
    let mut sent = 0;
    // Keep publishing for the duration of two leases.
    while started.elapsed() < Duration::from_secs(3) {
        let id = std::iter::repeat_with(Uuid::now_v7).find(in_other_lane).unwrap();
        Order::place_as(id, 1).save(&db.conn).await.unwrap();
        sent += 1;
        let is_sent = tokio::time::timeout(Duration::from_secs(5), recorder.wait_for(sent)).await.is_ok();
        assert!(is_sent, "publishing stalled after {:?}", started.elapsed());
    }
    let drop_check = "ALTER TABLE outbox_lanes DROP CONSTRAINT refusal";
    db.run(db.by_kind("DROP TRIGGER refusal", drop_check, drop_check)).await;
    status.wait_for(|status| status.lanes == 64).await.unwrap();
    relay.stop().await.unwrap();
}

/// Expiry is measured by the database clock.
#[databases(sqlite, postgres, extended(mariadb))]
async fn lanes_of_dropped_relay_are_claimable_after_lease_expires(db: TestDb) {
    fixtures::create_tables(&db).await;
    let relay = fast_relay(&db.conn, Recorder::new()).lease(Duration::from_mins(1)).start().await.unwrap();
    relay.status().wait_for(|status| status.lanes == 64).await.unwrap();
    drop(relay);
    let left = match db.kind {
        Kind::Postgres => {
            "SELECT CAST(EXTRACT(EPOCH FROM max(claim_until) - clock_timestamp()) * 1000 AS bigint) \
             FROM outbox_lanes"
        }
        Kind::Sqlite => {
            "SELECT (max(claim_until) - CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000) \
             / 1000 FROM outbox_lanes"
        }
        Kind::MariaDb => {
            "SELECT TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), max(claim_until)) DIV 1000 FROM outbox_lanes"
        }
    };
    let left = db.count(left).await;
    assert!((1..=60_000).contains(&left), "{left} ms are left");
    // Expire the leases.
    age(&db, "outbox_lanes", "claim_until", 1, "1 = 1").await;
    age(&db, "outbox_relays", "heartbeat_until", 1, "1 = 1").await;
    let next = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    next.status().wait_for(|status| status.lanes == 64).await.unwrap();
    assert_eq!(db.count("SELECT min(fence) FROM outbox_lanes").await, 2);
    next.stop().await.unwrap();
}
