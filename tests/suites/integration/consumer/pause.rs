//! Pausing and resuming consumers.

use checkout::events::StockReserved;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, ServiceBuilder,
    admin::{self, AdminError, ConsumerState, Sampler},
    metrics,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb, assert_error,
    cli::outbox_ok,
    consumer::{AUDIT, Broker, add, event, event_of, make_ledger, until, until_health},
    saga::{self, HOUR, Orchestrator},
    wait::within,
};

/// Waits for the heartbeat that follows a pause or a start, by which time a running instance would have done its work.
async fn until_paused(db: &TestDb) {
    until_health(db, |health| health.state == ConsumerState::Paused).await;
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn pause_survives_a_restart_and_loses_nothing(db: TestDb) {
    make_ledger(&db.conn).await;
    let unknown = admin::unstable::pause_consumer(&db.conn, "billing", AUDIT).await;
    assert_error!(unknown, Err(AdminError::NotFound), "unknown consumer");
    let (mut broker, source) = Broker::new();
    let old = within(Consumer::builder(db.conn.clone(), "billing").on(add::<1>).start(source)).await.unwrap();
    broker.settle(&event_of("ledger.added", 2, "a", 1)).await;
    let command = |verb| ["consumers", verb, "billing", "--actor", "ada", "--reason", "migration", "--yes"];
    assert!(outbox_ok(&db, &command("pause")).await.stdout.contains("running handlers finish"));
    assert!(!admin::unstable::pause_consumer(&db.conn, "billing", AUDIT).await.unwrap());
    until(&mut old.status(), |status| status.state() == ConsumerState::Paused).await;
    within(old.stop()).await.unwrap();

    // This version could apply the parked event immediately.
    let (mut broker, source) = Broker::new();
    let waiting = event("b", 1);
    broker.deliver(&waiting).await;
    let new = within(Consumer::builder(db.conn.clone(), "billing").on(add::<2>).start(source)).await.unwrap();
    let mut status = new.status();
    assert_eq!(status.borrow().state(), ConsumerState::Paused);
    until_health(&db, |health| matches!(&*health.instances, [only] if only.state == ConsumerState::Paused)).await;
    assert!(db.rows("ledger").await == 0 && broker.no_more_acks());

    outbox_ok(&db, &command("resume")).await;
    assert_eq!(broker.acknowledged().await, waiting.context.event_id);
    until(&mut status, |status| status.applied == 2).await;
    let entries = admin::unstable::audit_log(&db.conn, None, 10).await.unwrap();
    assert_eq!(entries.iter().map(|entry| entry.kind.as_str()).collect::<Vec<_>>(), ["resume", "pause"]);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn reply_that_arrives_during_a_pause_precedes_its_deadline(db: TestDb) {
    let mut shop = Orchestrator::start(&db.conn, saga::saga()).await;
    for order in [1, 2] {
        shop.send(saga::placed(order)).await;
    }
    admin::unstable::pause_consumer(&db.conn, "shop", AUDIT).await.unwrap();
    until_paused(&db).await;
    let reply = shop.reply(&StockReserved { order: 1 }).await;
    shop.broker.deliver(&reply).await;
    advance_clock(&db.conn, 2 * HOUR).await.unwrap();
    // Deadlines would otherwise start after two idle seconds.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    saga::wait_for(&db.conn, 2, "running reserve").await;

    admin::unstable::resume_consumer(&db.conn, "shop", AUDIT).await.unwrap();
    saga::wait_for(&db.conn, 2, "compensating reserve").await;
    saga::wait_for(&db.conn, 1, "running charge").await;
    shop.stop().await;
}

#[tokio::test]
async fn paused_service_stays_ready_and_has_a_gauge() {
    let db = TestDb::new(Kind::Sqlite).await;
    let (_broker, source) = Broker::new();
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let mut status = consumer.status();
    let service = within(ServiceBuilder::default().add_consumer(consumer, source).start()).await.unwrap();
    admin::unstable::pause_consumer(&db.conn, "billing", AUDIT).await.unwrap();
    until(&mut status, |status| status.state() == ConsumerState::Paused).await;
    assert!(service.status().health().ready);

    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    Sampler::new(db.conn.clone()).sample().await.unwrap();
    let values = snapshotter.snapshot().into_vec();
    let paused = values.iter().find(|(key, ..)| key.key().name() == metrics::CONSUMER_PAUSED).map(|(.., value)| value);
    assert_eq!(paused, Some(&DebugValue::Gauge(1.0.into())));
    within(service.stop()).await.unwrap();
}
