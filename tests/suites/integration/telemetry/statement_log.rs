//! The log of an idle service with SeaORM's default options and the default subscriber.
//!
//! SQLite logs from its own threads, so these tests need a global subscriber.

use std::{io::read_to_string, time::Duration};

use outbox_runtime::{
    admin::Sampler,
    consumer::Obstacle,
    notify::{Notifications, Notifier},
    prelude::*,
    retention::{CleanupConfig, Retention},
    testing::LocalTransport,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    consumer::until,
    fixtures::order::{self, Order, OrderEvent},
    wait::within,
};
use sea_orm::{ConnectionTrait as _, Database, DatabaseConnection, DbBackend, Schema};

async fn handle(_: OrderEvent, _: Delivery, tx: &Tx) -> Result<(), HandlerError> {
    tx.execute_unprepared("SELECT 'from_handler'").await?;
    Ok(())
}

async fn assert_no_statements_logged(db: DatabaseConnection) {
    let log = tempfile::NamedTempFile::new().unwrap();
    tracing_subscriber::fmt().with_ansi(false).with_writer(log.reopen().unwrap()).init();
    let take_log = || read_to_string(log.as_file()).unwrap();
    let backend = db.get_database_backend();
    db.execute(&Schema::new(backend).create_table_from_entity(order::Entity)).await.unwrap();

    let day = Duration::from_hours(24);
    let cleanup = CleanupConfig::default().interval(Duration::from_millis(100));
    let transport = LocalTransport::new(["billing"]).unwrap();
    let consumer = Consumer::builder(db.clone(), "billing").inbox_retention(day);
    let mut consumed = consumer.status();
    tokio::spawn(consumer.cleanup_config(cleanup).on(handle).run(transport.source("billing").unwrap()));
    until(&mut consumed, |status| status.health().live && status.obstacle() != Some(Obstacle::Starting)).await;
    let _notifier = (backend == DbBackend::Postgres).then(|| Notifier::start(&db));
    let relay = Relay::builder(db.clone(), transport)
        .lease(Duration::from_secs(2))
        .publish_timeout(Duration::from_secs(1))
        .listen(backend == DbBackend::Postgres)
        .retention(Retention::For(day))
        .cleanup_config(cleanup);
    let relay = relay.start().await.unwrap();
    let mut status = relay.status();
    let started =
        status.wait_for(|status| status.cleanup.passes > 0 && status.notifications != Notifications::Starting);
    let passes = within(started).await.unwrap().cleanup.passes;
    assert!(take_log().contains("relay started"));

    // Covers lease renewals, polls of the relay and the consumer, and a ping of the listener.
    Sampler::new(db.clone()).sample().await.unwrap();
    within(status.wait_for(|status| status.cleanup.passes > passes + 22)).await.map(drop).unwrap();
    let idle = take_log();
    // On an overloaded machine, the listener may reconnect.
    let is_noise = |line: &str| line.contains(" INFO ") && !line.contains("listening for notifications");
    assert!(!idle.lines().any(is_noise), "{idle}");

    db.execute_unprepared("SELECT 'from_application'").await.unwrap();
    Order::place(1).save(&db).await.unwrap();
    until(&mut consumed, |status| status.applied == 1).await;
    relay.stop().await.unwrap();
    let busy = take_log();
    assert!(busy.contains("from_application") && busy.contains("from_handler"), "{busy}");
    assert!(!busy.contains("pg_notify"), "{busy}");
    if backend == DbBackend::Postgres {
        let all = std::fs::read_to_string(log.path()).unwrap();
        assert!(all.contains("outbox_runtime::notify::listener"), "other events should pass the filter: {all}");
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
#[ignore = "installs a global subscriber"]
async fn idle_service_logs_only_the_applications_statements(db: TestDb) {
    assert_no_statements_logged(Database::connect(db.url.as_str()).await.unwrap()).await;
}

#[stage(extended)]
#[tokio::test]
#[ignore = "installs a global subscriber"]
async fn idle_service_logs_no_statements_on_in_memory_sqlite() {
    let db = Database::connect("sqlite::memory:").await.unwrap();
    outbox_runtime::migrate(&db).await.unwrap();
    assert_no_statements_logged(db).await;
}
