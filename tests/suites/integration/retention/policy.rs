//! Retention policies for the event log.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, Relay, Tx,
    relay::{RelayBuilder, RelayError, RelayStatus},
    retention::Retention,
    testing::LocalTransport,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, TestDb,
    fixtures::{self, order::OrderEvent},
    publisher::Recorder,
    relay::{fast_relay, pending, save_orders},
    retention::{HOUR, SHORTEST, age, fast_cleanup, relay_with_retention},
};
use tokio::sync::watch;

/// Waits for two more cleanup passes, so that at least one of them started after this call.
pub async fn wait_for_cleanup(status: &mut watch::Receiver<RelayStatus>) -> RelayStatus {
    let passes = status.borrow().cleanup.passes;
    status.wait_for(|status| status.cleanup.passes >= passes + 2).await.unwrap().clone()
}

#[databases(sqlite, postgres, mariadb)]
async fn short_retention_deletes_repairs_and_previously_published_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 2, 2).await;
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    relay.status().wait_for(|status| status.published == 4).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 4);
    save_orders(&db, 1, 1).await;
    db.run(
        "INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason) \
        SELECT e.event_id, 'replace', '{\"total_cents\": 7}', 1, 'ada', 'because' \
        FROM outbox_events e JOIN outbox_pending p ON p.event_id = e.event_id",
    )
    .await;
    let relay = relay_with_retention(&db, Recorder::new(), SHORTEST).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.published == 1 && status.cleanup.deleted == 5).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_repairs").await), (0, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_are_deleted_after_retention_period(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 6, 2).await;
    let relay = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.published == 12).await.unwrap();
    assert_eq!(wait_for_cleanup(&mut status).await.cleanup.deleted, 0);
    // Only late publications are recorded.
    assert_eq!(db.rows("outbox_published").await, 0);
    let filter = format!("aggregate_id IN ('{}', '{}')", ids[0], ids[1]);
    age(&db, "outbox_events", "recorded_at", 2, &filter).await;
    status.wait_for(|status| status.cleanup.deleted == 4).await.unwrap();
    let snapshot = wait_for_cleanup(&mut status).await.cleanup;
    assert_eq!((snapshot.deleted, snapshot.kept, snapshot.retained_forever), (4, 0, false));
    assert!(snapshot.last_error.is_none());
    relay.stop().await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 8);
    assert_eq!(db.count(&format!("SELECT count(*) FROM outbox_events WHERE {filter}")).await, 0);
    assert_eq!(db.rows("outbox_sequences").await, 6, "sequence counters should be kept");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn relay_deletes_no_events_by_default(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    let relay = fast_relay(&db.conn, Recorder::new()).cleanup_config(fast_cleanup()).start().await.unwrap();
    relay.status().wait_for(|status| status.published == 3 && status.caught_up).await.unwrap();
    age(&db, "outbox_events", "recorded_at", 90_000, "1 = 1").await;
    save_orders(&db, 1, 1).await;
    relay.status().wait_for(|status| status.published == 4).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_cleanup_leases").await), (4, 0));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn retention_of_late_event_starts_at_publication(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    age(&db, "outbox_events", "recorded_at", 10, "1 = 1").await;
    save_orders(&db, 2, 1).await;
    let relay =
        relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).relay_id("late").start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.published == 5).await.unwrap();
    assert_eq!(db.rows("outbox_published").await, 3);
    let snapshot = wait_for_cleanup(&mut status).await.cleanup;
    assert_eq!((snapshot.deleted, snapshot.kept), (0, 3));
    age(&db, "outbox_published", "published_at", 2, "1 = 1").await;
    status.wait_for(|status| status.cleanup.deleted == 3).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!((db.rows("outbox_events").await, db.rows("outbox_published").await), (2, 0));
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn longest_retention_of_running_relays_applies(db: TestDb) {
    fixtures::create_tables(&db).await;
    // A relay's retention applies only while its lease is valid.
    let lease = Duration::from_secs(10);
    let forever =
        fast_relay(&db.conn, Recorder::new()).retention(Retention::Forever).lease(lease).start().await.unwrap();
    let day = relay_with_retention(&db, Recorder::new(), Retention::For(24 * HOUR)).lease(lease).start().await.unwrap();
    let short = relay_with_retention(&db, Recorder::new(), SHORTEST).start().await.unwrap();
    save_orders(&db, 40, 1).await;
    let [mut a, mut b, mut c] = [forever.status(), day.status(), short.status()];
    while a.borrow().published + b.borrow().published + c.borrow().published < 40 {
        tokio::select! { _ = a.changed() => {}, _ = b.changed() => {}, _ = c.changed() => {} }
    }
    assert_eq!((db.rows("outbox_events").await, pending(&db).await), (40, 0), "all log rows should be kept");
    age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
    for relay in [&day, &short] {
        relay.status().wait_for(|status| status.cleanup.retained_forever).await.unwrap();
    }
    assert_eq!(db.rows("outbox_events").await, 40);
    forever.stop().await.unwrap();
    let mut first = day.status();
    let mut second = short.status();
    tokio::select! {
        _ = first.wait_for(|status| status.cleanup.deleted == 40) => {}
        _ = second.wait_for(|status| status.cleanup.deleted == 40) => {}
    }
    // Events younger than a day are kept, although one of the relays has a shorter retention.
    let before = second.borrow().published + first.borrow().published;
    save_orders(&db, 5, 1).await;
    while first.borrow().published + second.borrow().published < before + 5 {
        tokio::select! { _ = first.changed() => {}, _ = second.changed() => {} }
    }
    assert_eq!(db.rows("outbox_events").await, 5);
    let before = second.borrow().cleanup.deleted;
    day.stop().await.unwrap();
    second.wait_for(|status| status.cleanup.deleted == before + 5).await.unwrap();
    short.stop().await.unwrap();
    assert_eq!(db.rows("outbox_events").await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn zero_retention_is_rejected(db: TestDb) {
    let config_error = async |builder: RelayBuilder| match builder.start().await {
        Err(RelayError::InvalidConfig(text)) => text,
        other => panic!("{other:?}"),
    };
    let relay = || Relay::builder(db.conn.clone(), Recorder::new());
    assert!(config_error(relay().retention(Retention::For(Duration::ZERO))).await.contains("greater than zero"));
    relay().retention(Retention::For(Duration::MAX)).start().await.unwrap().stop().await.unwrap();
    assert_eq!(db.rows("outbox_relays").await, 0);
}

/// Events for an offline `LocalTransport` consumer stay unpublished, so retention does not apply to them.
#[databases(sqlite, extended(postgres, mariadb))]
async fn events_for_offline_consumer_are_kept(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 4, 2).await;
    age(&db, "outbox_events", "recorded_at", 48, "1 = 1").await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let relay = relay_with_retention(&db, transport.clone(), Retention::For(24 * HOUR)).start().await.unwrap();
    let mut status = relay.status();
    let snapshot = wait_for_cleanup(&mut status).await;
    assert_eq!((snapshot.published, snapshot.cleanup.deleted, snapshot.cleanup.kept), (0, 0, 8));
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    let mut applied = consumer.status();
    let running = tokio::spawn(consumer.run(transport.source("billing").unwrap()));
    applied.wait_for(|status| status.applied == 8).await.unwrap();
    // The events were published late, so their retention starts now.
    status.wait_for(|status| status.published == 8).await.unwrap();
    assert_eq!(wait_for_cleanup(&mut status).await.cleanup.deleted, 0);
    relay.stop().await.unwrap();
    running.abort();
}
