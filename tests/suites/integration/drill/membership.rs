//! Lane ownership when one of several relays crashes or stalls.

use std::{sync::Arc, time::Duration};

use outbox_test_support::{
    Kind, TestDb, fixtures,
    proxy::Wiretap,
    publisher::{Gated, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};

use super::assert_in_order;

/// One of three relays crashes, and another's heartbeat is blocked while the third takes over the lanes.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn blocked_heartbeat_during_takeover_keeps_one_owner_per_lane() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    // Record every claim. Two owners with the same lane and fence would violate the primary key.
    db.run("CREATE TABLE claims (lane smallint, fence bigint, owner text)").await;
    db.run(
        "CREATE FUNCTION claim() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN \
         INSERT INTO claims VALUES (NEW.lane, NEW.fence, NEW.claimed_by); RETURN NULL; END $$",
    )
    .await;
    db.run(
        "CREATE TRIGGER claim AFTER UPDATE ON outbox_lanes FOR EACH ROW \
         WHEN (NEW.claimed_by IS NOT NULL AND NEW.claimed_by IS DISTINCT FROM OLD.claimed_by) EXECUTE FUNCTION claim()",
    )
    .await;
    let recorder = Recorder::new();
    let tap = Wiretap::start(db.address().to_owned()).await;
    let pools = [db.connect_with(3).await, tap.pool(&db, 8).await, db.connect_with(3).await];
    let mut relays = Vec::new();
    for (pool, name) in pools.iter().zip(["dying", "frozen", "well"]) {
        relays.push(fast_relay(pool, recorder.clone()).relay_id(name).start().await.unwrap());
    }
    for relay in &relays {
        relay.status().wait_for(|status| status.live_relays == 3 && (20..=22).contains(&status.lanes)).await.unwrap();
    }
    let writing = {
        let db = Arc::new(db.connect_with(2).await);
        tokio::spawn(async move {
            for _ in 0..60 {
                let mut order = fixtures::order::Order::place(0);
                (0..9).for_each(|by| order.raise(by));
                order.save(&*db).await.unwrap();
                tokio::task::yield_now().await;
            }
        })
    };
    tap.take();
    tap.block(Some("INTO outbox_relays"));
    drop(relays.remove(0));
    let heartbeats = |statements: &[String]| statements.iter().filter(|sql| sql.contains("INTO outbox_relays")).count();
    // By its second blocked heartbeat, the frozen relay's leases have expired too.
    tap.wait_until(|statements| heartbeats(statements) >= 2).await;
    let healthy = relays.pop().unwrap();
    healthy.status().wait_for(|status| status.lanes == 64 && status.live_relays == 1).await.unwrap();
    writing.await.unwrap();
    recorder.wait_for(600).await;
    tap.block(None);
    // Once the frozen relay recovers, the healthy one hands over half of the lanes.
    let frozen = relays.pop().unwrap();
    frozen
        .status()
        .wait_for(|status| status.lanes == 32 && status.live_relays == 2 && status.lost_lanes > 0)
        .await
        .unwrap();
    save_orders(&db, 50, 4).await;
    outbox_test_support::wait::until(&db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| {
        left == 0
    })
    .await;
    let counts = assert_in_order(&recorder.log());
    assert_eq!(counts.values().sum::<i64>(), 800, "events were lost");
    assert!(db.count("SELECT count(*) FROM claims WHERE owner = 'well'").await > 40);
    assert_eq!(
        db.count("SELECT count(*) FROM (SELECT lane, fence FROM claims GROUP BY 1, 2 HAVING count(*) > 1) twice").await,
        0
    );
    for relay in [healthy, frozen] {
        relay.stop().await.unwrap();
    }
}

/// A slow publish neither keeps a transaction open nor blocks a second relay.
#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn slow_publish_holds_no_transaction_and_blocks_no_other_relay() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    // The short lease makes this relay hand over half of its lanes within seconds.
    let recorder = Recorder::new();
    let pool = db.connect_with(3).await;
    let fast = fast_relay(&pool, recorder.clone()).lease(Duration::from_secs(6)).start().await.unwrap();
    // This relay's publishes block until the gate opens, and do not time out during the test.
    let gated = Gated::new();
    let slow = long_lease_relay(&db.connect_with(4).await, gated.clone()).start().await.unwrap();
    slow.status().wait_for(|status| status.lanes == 32).await.unwrap();
    fast.status().wait_for(|status| status.lanes == 32).await.unwrap();
    save_orders(&db, 100, 1).await;
    gated.wait_for_arrivals(20).await;
    let remaining = u64::try_from(pending(&db).await).unwrap() - 20;
    // The fast relay drains its lanes while the slow one is blocked.
    recorder.wait_for(30).await;
    fast.status().wait_for(|status| status.caught_up).await.unwrap();
    assert!(remaining > 0 && gated.recorder.log().is_empty());
    // A lease renewal may be in progress, but it finishes promptly. A transaction around a publish would stay open
    // until the server ended its session.
    db.run(
        "CREATE TABLE begun AS SELECT pid, xact_start FROM pg_stat_activity WHERE datname = current_database() \
         AND pid <> pg_backend_pid() AND backend_type = 'client backend' AND xact_start IS NOT NULL",
    )
    .await;
    db.until("SELECT count(*) FROM begun JOIN pg_stat_activity USING (pid, xact_start)", 0).await;
    let ended = "SELECT count(*) FROM begun WHERE pid NOT IN (SELECT pid FROM pg_stat_activity)";
    assert_eq!(db.count(ended).await, 0, "a transaction was open until the server ended its session");
    assert!(gated.recorder.log().is_empty());
    gated.let_through(1_000);
    outbox_test_support::wait::until(&db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| {
        left == 0
    })
    .await;
    assert_eq!(recorder.log().len() + gated.recorder.log().len(), 100);
    slow.stop().await.unwrap();
    fast.stop().await.unwrap();
}
