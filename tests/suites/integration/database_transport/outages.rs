//! Reads of the feed that fail for one source or for all.

use std::time::Duration;

use outbox_runtime::{
    Service,
    consumer::Obstacle,
    transport::{Source as _, SourceError},
};
use outbox_test_support::{
    TestDb,
    consumer::until,
    database_transport::{
        connect, create_tables, new_transport, open, raise, receive, record, subscribe, until_instances, within,
    },
};

/// Waits until both sources have written another heartbeat.
async fn until_heartbeats(db: &TestDb) {
    let past = db.by_kind("0", "'2000-01-01'", "'2000-01-01'");
    db.run(&format!("UPDATE outbox_subscribers SET heartbeat_until = {past}")).await;
    until_instances(db, 2).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn unreadable_page_stops_only_the_source_that_needs_it(db: TestDb) {
    create_tables(&db).await;
    subscribe(&db, "behind").await.unwrap();
    let transport = new_transport(&db);
    let mut current = connect(&transport, "current").await;
    let mut tally = open(&db, 1, 1).await;
    assert_eq!(receive(&mut current, 1).await, [1]);
    let batch = db.count("SELECT max(first_position) FROM outbox_feed").await;
    raise(&db, &mut tally).await;
    assert_eq!(receive(&mut current, 1).await, [2]);
    db.run(&format!("UPDATE outbox_feed SET headers = 'invalid' WHERE first_position = {batch}")).await;

    let mut behind = connect(&transport, "behind").await;
    assert!(matches!(within(behind.next()).await, Err(SourceError::Unavailable { .. })));
    raise(&db, &mut tally).await;
    assert_eq!(receive(&mut current, 1).await, [3]);
    db.until("SELECT next_position FROM outbox_subscriptions WHERE consumer_name = 'current'", batch + 3).await;
    until_heartbeats(&db).await;

    db.run(&format!("UPDATE outbox_feed SET headers = NULL WHERE first_position = {batch}")).await;
    // The first delivery is dropped, which queues it again.
    within(async {
        while behind.next().await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_eq!(receive(&mut behind, 3).await, [1, 2, 3]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn idle_service_stays_ready_and_reports_the_end_of_an_outage(db: TestDb) {
    let builder = Service::builder(db.conn.clone())
        .transport(new_transport(&db))
        .consumer("billing", |consumer| consumer.on(record));
    let service = within(builder.start()).await.unwrap();
    let mut status = service.status().consumer("billing").unwrap();
    until(&mut status, |status| status.caught_up && status.health().ready).await;

    db.run("ALTER TABLE outbox_subscribers RENAME COLUMN slots TO hidden").await;
    until(&mut status, |status| status.obstacle() == Some(Obstacle::SourceUnavailable)).await;
    let health = service.status().health();
    assert!(health.ready && health.reason.is_some(), "{health:?}");

    // The query refreshes the schema that a SQLite connection has cached.
    db.run("SELECT 1 FROM outbox_subscribers; ALTER TABLE outbox_subscribers RENAME COLUMN hidden TO slots").await;
    // This times out before the 35 seconds after which any silent source counts as recovered.
    within(until(&mut status, |status| status.health().ready)).await;
    within(service.stop()).await.unwrap();
}
