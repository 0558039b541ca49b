//! Which connections a relay works with, and how many.

use std::time::Duration;

use outbox_runtime::RelayError;
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};
use tokio::time::timeout;

use super::{orders, patient, quick};
use crate::{
    fixtures,
    support::{Kind, TestDb, publisher::Recorder},
};

const OF_RELAYS: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'outbox relay'";

async fn a_program_at_the_end_of_its_pool_does_not_stop_its_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect_with(4).await;
    let recorder = Recorder::new();
    let relay = quick(&pool, recorder.clone()).start().await.unwrap();
    let mut busy = Vec::new();
    for _ in 0..4 {
        busy.push(pool.begin().await.unwrap());
    }
    orders(&db, 3, 2).await;
    timeout(Duration::from_secs(20), recorder.wait_for(6)).await.expect("the relay waits for the program");
    assert_eq!(relay.status().borrow().lost_lanes, 0);
    for transaction in busy {
        transaction.rollback().await.unwrap();
    }
    relay.stop().await.unwrap();
}

async fn a_relay_ends_with_the_pool_that_it_was_given(db: TestDb) {
    let pool = db.connect_with(4).await;
    let relay = quick(&pool, Recorder::new()).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.running).await.unwrap();
    pool.close().await.unwrap();
    timeout(Duration::from_secs(20), status.wait_for(|status| !status.running)).await.expect("it goes on").unwrap();
    let ended = relay.stop().await;
    assert!(matches!(ended, Err(RelayError::Closed(_))), "{ended:?}");
}

macro_rules! on_servers {
    ($($name:ident),*) => {$(
        mod $name {
            use super::*;

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires PostgreSQL"]
            async fn postgres() {
                super::$name(TestDb::new(Kind::Postgres).await).await;
            }

            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            #[ignore = "requires MariaDB"]
            async fn mariadb() {
                super::$name(TestDb::new(Kind::MariaDb).await).await;
            }
        }
    )*};
}
on_servers!(a_program_at_the_end_of_its_pool_does_not_stop_its_relay, a_relay_ends_with_the_pool_that_it_was_given);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_relay_opens_at_most_three_and_closes_them() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = quick(&db.conn, recorder.clone()).start().await.unwrap();
    orders(&db, 200, 5).await;
    recorder.wait_for(1_000).await;
    let opened = db.count(OF_RELAYS).await;
    assert!((1..=3).contains(&opened), "{opened}");
    relay.stop().await.unwrap();
    db.until(OF_RELAYS, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_relay_works_with_a_pool_of_three_itself() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = quick(&db.connect_with(3).await, recorder.clone()).start().await.unwrap();
    orders(&db, 20, 5).await;
    recorder.wait_for(100).await;
    assert_eq!(db.count(OF_RELAYS).await, 0);
    relay.stop().await.unwrap();
}

/// On `MariaDB` a connection whose statement was cut off goes back to its pool out of step (sqlx issue 563).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn a_relay_that_is_stopped_lets_a_read_end() {
    let db = TestDb::new(Kind::Postgres).await;
    let relay = patient(&db.connect_with(3).await, Recorder::new()).start().await.unwrap();
    // It has looked at holds, which take the queue as well.
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    let lock = db.begin().await;
    lock.execute_unprepared("LOCK TABLE outbox_pending IN ACCESS EXCLUSIVE MODE").await.unwrap();
    let reading = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
        AND wait_event_type = 'Lock' AND query LIKE 'SELECT h.lane%'";
    db.until(reading, 1).await;
    let mut stopping = tokio::spawn(relay.stop());
    timeout(Duration::from_millis(500), &mut stopping).await.expect_err("it ended before its read");
    lock.rollback().await.unwrap();
    stopping.await.unwrap().unwrap();
}
