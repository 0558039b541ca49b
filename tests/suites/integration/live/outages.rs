//! A stream reports every gap that the database causes.

use std::time::Duration;

use outbox_runtime::{live::LiveStream, prelude::*};
use outbox_test_support::{
    Failed, Kind, TestDb,
    database_server::DatabaseServer,
    database_transport::publish_to_feed,
    fixtures::tally::{Raised, Tally, TallyEvent},
    network::{Link, LinkState},
};
use sea_orm::{ConnectOptions, Database, DatabaseConnection, TransactionTrait as _};

use super::replica::{Replica, expect_resync, next, raise};

async fn connect(url: &str) -> DatabaseConnection {
    let mut options = ConnectOptions::new(url);
    options.max_connections(3).acquire_timeout(Duration::from_secs(3));
    Database::connect(options).await.unwrap()
}

/// Saves events until one arrives, because the reader may fail once more on another broken connection.
async fn expect_recovery(db: &TestDb, stream: &mut LiveStream<TallyEvent>) {
    assert_eq!(next(stream).await, "resync");
    raise(&db.conn, 9).await;
    while !next(stream).await.starts_with("9/") {
        raise(&db.conn, 9).await;
    }
}

#[databases(postgres, extended(mariadb))]
async fn cut_connection_interrupts_and_then_resyncs(db: TestDb) {
    let link = Link::to(db.address().to_owned()).await;
    let replica = Replica::of(Service::builder(connect(&db.url_at(link.address)).await)).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    link.set_state(LinkState::Down).await;
    assert_eq!(next(&mut stream).await, "interrupted");
    link.set_state(LinkState::Up).await;
    expect_recovery(&db, &mut stream).await;
}

#[databases(extended(postgres, mariadb))]
async fn silent_network_failure_interrupts(db: TestDb) {
    let link = Link::to(db.address().to_owned()).await;
    let replica = Replica::of(Service::builder(connect(&db.url_at(link.address)).await)).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    link.set_state(LinkState::Silent).await;
    assert_eq!(next(&mut stream).await, "interrupted");
}

#[databases(extended(postgres, mariadb))]
async fn crash_of_the_server_interrupts_and_then_resyncs(kind: Kind) {
    let server = DatabaseServer::start(kind).await;
    let db = TestDb::empty_on(kind, server.url()).await;
    db.migrate().await;
    let replica = Replica::of(Service::builder(connect(&db.url).await)).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    server.kill().await;
    assert_eq!(next(&mut stream).await, "interrupted");
    server.restart().await;
    expect_recovery(&db, &mut stream).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn closed_pool_interrupts(db: TestDb) {
    let pool = db.connect_with(3).await;
    let replica = Replica::of(Service::builder(pool.clone())).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    pool.close().await.unwrap();
    assert_eq!(next(&mut stream).await, "interrupted");
}

/// Runs `change` while a replica has no connection, and asserts that its stream then resynchronizes and continues.
async fn assert_resync_after(db: &TestDb, change: impl Future<Output = ()>) {
    let pool = db.connect_with(1).await;
    let replica = Replica::of(Service::builder(pool.clone())).await;
    let mut stream = replica.watch::<TallyEvent>().await;
    raise(&db.conn, 0).await;
    assert_eq!(next(&mut stream).await, "0/1");

    let connection = pool.begin().await.unwrap();
    Box::pin(change).await;
    connection.rollback().await.unwrap();
    expect_resync(&mut stream).await;
    raise(&db.conn, 0).await;
    assert_eq!(next(&mut stream).await, "0/2");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn other_end_of_the_feed_after_a_failover_resyncs(db: TestDb) {
    assert_resync_after(&db, db.run("UPDATE outbox_feed SET stamp = stamp - 1")).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn trimmed_feed_resyncs(db: TestDb) {
    assert_resync_after(&db, async {
        for id in [1, 2] {
            raise(&db.conn, id).await;
            publish_to_feed(&db).await;
        }
        db.run("DELETE FROM outbox_feed WHERE first_position < 3").await;
    })
    .await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_that_cleanup_has_deleted_resyncs(db: TestDb) {
    assert_resync_after(&db, async {
        raise(&db.conn, 1).await;
        publish_to_feed(&db).await;
        db.run("DELETE FROM outbox_events WHERE aggregate_id = '1'").await;
    })
    .await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn replica_skips_a_backfill_instead_of_catching_up(db: TestDb) {
    assert_resync_after(&db, async {
        let events: Vec<_> = (1..=9_000_i64).map(|id| (id, Raised { by: 1, total: 1 })).collect();
        transact(&db.conn, async move |tx: &Tx| Ok::<_, Failed>(Tally::append_all(tx, events).await?)).await.unwrap();
        publish_to_feed(&db).await;
    })
    .await;
}
