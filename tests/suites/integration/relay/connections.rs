//! The relay's use of dedicated and shared database connections.

use std::time::Duration;

use outbox_runtime::relay::RelayError;
use outbox_test_support::{
    Kind, TestDb, fixtures,
    publisher::Recorder,
    relay::{fast_relay, long_lease_relay, save_orders},
};
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};
use tokio::time::timeout;

const RELAY_CONNECTIONS: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'outbox relay'";

#[databases(postgres, mariadb)]
async fn exhausted_application_pool_does_not_block_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(4).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&pool, recorder.clone()).start().await.unwrap();
    let mut busy = Vec::new();
    for _ in 0..4 {
        busy.push(pool.begin().await.unwrap());
    }
    save_orders(&db, 3, 2).await;
    timeout(Duration::from_secs(20), recorder.wait_for(6)).await.expect("the exhausted pool blocked the relay");
    assert_eq!(relay.status().borrow().lost_lanes, 0);
    for transaction in busy {
        transaction.rollback().await.unwrap();
    }
    relay.stop().await.unwrap();
}

#[databases(postgres, extended(mariadb))]
async fn relay_stops_when_application_pool_closes(db: TestDb) {
    let pool = db.connect_with(4).await;
    let relay = fast_relay(&pool, Recorder::new()).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.running).await.unwrap();
    pool.close().await.unwrap();
    timeout(Duration::from_secs(20), status.wait_for(|status| !status.running))
        .await
        .expect("the relay kept running")
        .unwrap();
    let result = relay.stop().await;
    assert!(matches!(result, Err(RelayError::Closed(_))), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_opens_at_most_three_connections_and_closes_them() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    save_orders(&db, 200, 5).await;
    recorder.wait_for(1_000).await;
    let opened = db.count(RELAY_CONNECTIONS).await;
    assert!((1..=3).contains(&opened), "{opened}");
    relay.stop().await.unwrap();
    db.until(RELAY_CONNECTIONS, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_shares_pool_of_three_connections() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.connect_with(3).await, recorder.clone()).start().await.unwrap();
    save_orders(&db, 20, 5).await;
    recorder.wait_for(100).await;
    assert_eq!(db.count(RELAY_CONNECTIONS).await, 0);
    relay.stop().await.unwrap();
}

/// A cancelled statement would keep its connection after the shutdown.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn stop_waits_for_running_read() {
    let db = TestDb::new(Kind::Postgres).await;
    let relay = long_lease_relay(&db.connect_with(3).await, Recorder::new()).start().await.unwrap();
    // Let the initial hold queries finish first, since they also access `outbox_pending`.
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    let lock = db.begin().await;
    lock.execute_unprepared("LOCK TABLE outbox_pending IN ACCESS EXCLUSIVE MODE").await.unwrap();
    let reading = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
        AND wait_event_type = 'Lock' AND query LIKE 'SELECT p.lane%'";
    db.until(reading, 1).await;
    let mut stopping = tokio::spawn(relay.stop());
    timeout(Duration::from_millis(500), &mut stopping).await.expect_err("the relay stopped before its read finished");
    lock.rollback().await.unwrap();
    stopping.await.unwrap().unwrap();
}
