//! Several relays that disagree about who lives.

use std::{sync::Arc, time::Duration};

use super::assert_in_order;
use crate::{
    fixtures,
    relay::{orders, patient, pending, quick},
    support::{
        Kind, TestDb,
        proxy::Wiretap,
        publisher::{Gated, Recorder},
    },
};

/// L4: of three relays one vanishes, and another cannot ask who lives while its lanes are taken over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn l4_a_frozen_heartbeat_during_a_takeover_gives_no_lane_two_owners() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    // Each claim is written down; a lane's fence with two owners would break the key.
    db.run("CREATE TABLE claims (lane smallint, fence bigint, owner text, PRIMARY KEY (lane, fence))").await;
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
        relays.push(quick(pool, recorder.clone()).relay_id(name).start().await.unwrap());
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
    let beats = |statements: &[String]| statements.iter().filter(|sql| sql.contains("INTO outbox_relays")).count();
    // By then its own lanes have ended, too, and are the third one's.
    tap.wait_until(|statements| beats(statements) >= 2).await;
    let well = relays.pop().unwrap();
    well.status().wait_for(|status| status.lanes == 64 && status.live_relays == 1).await.unwrap();
    writing.await.unwrap();
    recorder.wait_for(600).await;
    tap.block(None);
    // Back again, it gets its half, by the other's leave.
    let frozen = relays.pop().unwrap();
    frozen
        .status()
        .wait_for(|status| status.lanes == 32 && status.live_relays == 2 && status.lost_lanes > 0)
        .await
        .unwrap();
    orders(&db, 50, 4).await;
    super::until(&db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 0).await;
    let of = assert_in_order(&recorder.log());
    assert_eq!(of.values().sum::<i64>(), 800, "nothing is lost");
    assert!(db.count("SELECT count(*) FROM claims WHERE owner = 'well'").await > 40);
    assert_eq!(
        db.count("SELECT count(*) FROM (SELECT lane, fence FROM claims GROUP BY 1, 2 HAVING count(*) > 1) twice").await,
        0
    );
    for relay in [well, frozen] {
        relay.stop().await.unwrap();
    }
}

/// C6: a send takes long.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn c6_no_transaction_is_open_during_a_slow_send_and_a_second_relay_goes_on() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    // This one gives half of its lanes away within seconds.
    let recorder = Recorder::new();
    let other = db.connect_with(3).await;
    let quick_one = quick(&other, recorder.clone()).lease(Duration::from_secs(6)).start().await.unwrap();
    // This one's sends hang for longer than anything here is waited for.
    let gated = Gated::new();
    let slow = patient(&db.connect_with(4).await, gated.clone()).start().await.unwrap();
    slow.status().wait_for(|status| status.lanes == 32).await.unwrap();
    quick_one.status().wait_for(|status| status.lanes == 32).await.unwrap();
    orders(&db, 100, 1).await;
    gated.wait_for_arrivals(20).await;
    let hangs = u64::try_from(pending(&db).await).unwrap() - 20;
    // All others are out while the slow one hangs.
    recorder.wait_for(30).await;
    quick_one.status().wait_for(|status| status.caught_up).await.unwrap();
    assert!(hangs > 0 && gated.recorder.log().is_empty());
    // A renewal may be under way, and ends by itself. A transaction around a send stays, or ends with its session.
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
    super::until(&db, Duration::from_secs(20), "SELECT count(*) FROM outbox_pending", |left| left == 0).await;
    assert_eq!(recorder.log().len() + gated.recorder.log().len(), 100);
    slow.stop().await.unwrap();
    quick_one.stop().await.unwrap();
}
