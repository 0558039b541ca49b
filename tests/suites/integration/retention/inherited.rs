//! The retention that inboxes inherit from their service, and the events that outlast an inbox.

use std::{slice, time::Duration};

use chrono::TimeDelta;
use outbox_runtime::{
    Consumer, Service,
    admin::{self, Consumption},
    retention::Retention,
    testing::LocalTransport,
};
use outbox_test_support::{
    TestDb,
    consumer::{
        Broker, add, effects, event, parked, run_and_stop, run_parked,
        shop::{book, expire_inbox, publish, raise, shop},
    },
    retention::{HOUR, age, fast_cleanup},
    verify::AUDIT,
    wait::within,
};

/// Waits until `billing` has this number of inbox rows, and asserts that further passes keep them.
async fn assert_cleanup_keeps(db: &TestDb, rows: i64) {
    let count = "SELECT count(*) FROM outbox_consumer_processed WHERE consumer_name = 'billing'";
    db.until(count, rows).await;
    // A pass that finds nothing leaves no trace. This is the time for five of them.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(db.count(count).await, rows);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn ordered_consumer_inherits_the_longest_retention_and_at_least_a_week(db: TestDb) {
    let (_, live) = shop(&db, 1, 3).await;
    let service = |retention| {
        let transport = LocalTransport::new(["billing"]).unwrap();
        Service::builder(db.conn.clone()).transport(transport).without_relay().retention(Retention::For(retention))
    };
    let consumer = |name: &str| Consumer::builder(db.conn.clone(), name).cleanup_config(fast_cleanup()).on(book);
    for name in ["billing", "explicit"] {
        run_and_stop(consumer(name), &live).await;
    }
    // The settings of an earlier release count too.
    run_and_stop(consumer("unordered").unordered(), &live).await;
    run_and_stop(consumer("foreign").accept_foreign_events(true), &live).await;
    run_and_stop(consumer("remote").on(add::<1>), &[event("a", 1)]).await;
    run_and_stop(consumer("mixed").on(add::<1>), &[live[0].clone(), event("b", 1)]).await;
    for (event, days) in live.iter().zip([31, 8, 6]) {
        let filter = format!("event_id = '{}'", event.context.event_id);
        age(&db, "outbox_consumer_processed", "processed_at", days * 24, &filter).await;
    }
    age(&db, "outbox_consumer_processed", "processed_at", 31 * 24, "consumer_name IN ('remote', 'mixed')").await;

    let month = within(service(30 * 24 * HOUR).start()).await.unwrap();
    let mut builder = service(HOUR);
    let mut brokers = Vec::new();
    let explicit = consumer("explicit").inbox_retention(Duration::MAX);
    for added in ["billing", "unordered", "foreign", "remote", "mixed"].map(consumer).into_iter().chain([explicit]) {
        let (broker, source) = Broker::new();
        brokers.push(broker);
        builder = builder.add_consumer(added, source);
    }
    let hour = within(builder.start()).await.unwrap();
    assert_cleanup_keeps(&db, 2).await;
    month.stop().await.unwrap();
    age(&db, "outbox_retentions", "heartbeat_until", 1, "retention_ms > 3600000").await;
    assert_cleanup_keeps(&db, 1).await;
    hour.stop().await.unwrap();
    drop(brokers);
    assert_eq!(db.count("SELECT count(*) FROM outbox_consumer_processed WHERE consumer_name <> 'billing'").await, 12);
}

async fn assert_only_reuse_conflicts(db: &TestDb, batch_size: usize) {
    let (ids, mut old) = shop(db, 1, 3).await;
    let order = ids[0].to_string();
    let billing = || Consumer::builder(db.conn.clone(), "billing").on(book);
    let (broker, source) = Broker::new();
    for event in &mut old {
        event.context.occurred_at -= TimeDelta::hours(4);
        broker.deliver(event).await;
    }
    let running = within(billing().concurrency(1).batch_size(batch_size).start(source)).await.unwrap();
    db.until("SELECT count(*) FROM outbox_consumer_processed", 3).await;
    running.stop().await.unwrap();

    // The producer reuses number 3 before the lagging consumer has applied the original.
    db.run("DELETE FROM outbox_events WHERE aggregate_sequence = 3").await;
    db.run("UPDATE outbox_sequences SET last_sequence = 2").await;
    age(db, "outbox_events", "occurred_at", 1, "1 = 1").await;
    raise(&db.conn, ids[0], 1).await;
    for column in ["occurred_at", "recorded_at"] {
        age(db, "outbox_events", column, 3, "1 = 1").await;
    }
    let reused = publish(db).await;
    expire_inbox(db, HOUR).await;

    run_and_stop(billing(), &old).await;
    assert_eq!(db.rows("outbox_consumer_parked").await, 0);
    run_and_stop(billing(), &reused).await;
    assert_eq!(parked(&db.conn, &order).await, ["3 sequence_conflict 0"]);
    let reset = admin::unstable::reset_positions(&db.conn, "billing", slice::from_ref(&db.conn), AUDIT);
    assert_eq!(reset.await.unwrap().positions, 1);
    run_parked(db, billing()).await;
    assert_eq!(effects(&db.conn, &order).await, [1, 2, 3, 3]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_inbox_distinguishes_a_duplicate_from_a_reused_number(db: TestDb) {
    assert_only_reuse_conflicts(&db, 1).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn expired_batch_distinguishes_a_duplicate_from_a_reused_number(db: TestDb) {
    assert_only_reuse_conflicts(&db, 50).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consumer_that_becomes_unordered_does_not_repeat_an_expired_event(db: TestDb) {
    let (ids, mut old) = shop(&db, 1, 1).await;
    let order = ids[0].to_string();
    let billing = || Consumer::builder(db.conn.clone(), "billing").on(book);
    old[0].context.occurred_at -= TimeDelta::hours(4);
    run_and_stop(billing(), &old).await;
    expire_inbox(&db, HOUR).await;

    raise(&db.conn, ids[0], 1).await;
    old.extend(publish(&db).await);
    run_and_stop(billing().unordered(), &old).await;
    assert_eq!(parked(&db.conn, &order).await, ["1 quarantined 0"]);
    assert_eq!(effects(&db.conn, &order).await, [1, 2]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn wait_ends_if_the_position_has_passed_an_expired_event(db: TestDb) {
    let (_, live) = shop(&db, 1, 2).await;
    let billing = || Consumer::builder(db.conn.clone(), "billing").on(book);
    run_and_stop(billing(), &live[..1]).await;
    age(&db, "outbox_events", "recorded_at", 3, "1 = 1").await;
    expire_inbox(&db, HOUR).await;
    let wait = |index: usize, limit| admin::wait_for_consumer(&db.conn, "billing", live[index].context.event_id, limit);
    assert_eq!(within(wait(0, HOUR)).await.unwrap(), Consumption::Expired);
    assert_eq!(wait(1, Duration::ZERO).await.unwrap(), Consumption::TimedOut);

    run_and_stop(billing().unordered(), &[]).await;
    assert_eq!(wait(0, Duration::ZERO).await.unwrap(), Consumption::TimedOut);
}
