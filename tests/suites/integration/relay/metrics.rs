//! Relay and cleanup metrics. The tests are single-threaded so that a thread-local recorder captures everything.

use metrics_util::debugging::DebuggingRecorder;
use outbox_runtime::{
    Consumer, Delivery, Envelope, Tx, admin, metrics,
    retention::{CleanupConfig, Retention},
    testing::{
        LocalTransport,
        fault::{Fault, FaultPoint, arm},
    },
    transport::PublishError,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    fixtures::{
        self,
        order::{Order, OrderEvent},
    },
    metrics::metric_counts,
    publisher::{Failing, Recorder},
    relay::{fast_relay, long_lease_relay, save_orders},
    retention::{HOUR, age, fast_cleanup, published_long_ago, relay_with_retention},
};

#[tokio::test]
async fn publications_rejections_and_quarantines_are_counted() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let decide = |event: &Envelope| match event.payload["total_cents"].as_i64() {
        Some(13) => Err(PublishError::rejected("poison")),
        _ => Ok(()),
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    for cents in [1, 13, 2] {
        Order::place(cents).save(&db.conn).await.unwrap();
    }
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    relay.status().wait_for(|status| status.published == 2).await.unwrap();
    relay.stop().await.unwrap();

    let database = format!("database={}", admin::unstable::database_name(&db.conn));
    let expected = [
        (metrics::CLAIMED_LANES, vec![database.clone()], 64),
        (metrics::EXPIRED_LEASES, vec![database.clone()], 0),
        (metrics::PUBLISH_LAG_SECONDS, vec![database.clone()], 2),
        (metrics::PUBLISH_SECONDS, vec![database.clone()], 3),
        (metrics::PUBLISHED, vec![database.clone()], 2),
        (metrics::QUARANTINED, vec![database.clone(), "event_type=order.placed".to_owned()], 1),
        (metrics::REJECTED, vec![database.clone()], 1),
    ];
    let expected = expected.map(|(name, labels, value)| (name.to_owned(), labels, value));
    assert_eq!(metric_counts(&snapshotter), expected);
}

#[tokio::test]
#[ignore = "arms a process-wide fault"]
async fn cleanup_deletions_and_failures_are_counted() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 3, 1).await;
    let transport = LocalTransport::new(["billing"]).unwrap();
    let relay = long_lease_relay(&db.conn, transport.clone()).start().await.unwrap();
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .inbox_retention(HOUR)
        .cleanup_config(fast_cleanup())
        .on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    let running = tokio::spawn(consumer.run(transport.source("billing").unwrap()));
    relay.status().wait_for(|status| status.published == 3).await.unwrap();
    relay.stop().await.unwrap();
    age(&db, "outbox_consumer_processed", "processed_at", 2, "1 = 1").await;
    status.wait_for(|status| status.cleaned == 3).await.unwrap();
    running.abort();

    published_long_ago(&db).await;
    let _failure = arm(FaultPoint::DuringCleanup, Fault::Error, 1);
    // The long interval allows exactly one cleanup run, which fails.
    let hourly = CleanupConfig::default().interval(HOUR);
    let relay = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR)).cleanup_config(hourly);
    let relay = relay.start().await.unwrap();
    relay.status().wait_for(|status| status.cleanup.last_error.is_some()).await.unwrap();
    relay.stop().await.unwrap();
    // Make the next run due immediately.
    age(&db, "outbox_cleanup_leases", "next_due", 2, "1 = 1").await;
    let relay = relay_with_retention(&db, Recorder::new(), Retention::For(HOUR))
        .cleanup_config(fast_cleanup().delete_batch_size(2))
        .start()
        .await
        .unwrap();
    relay.status().wait_for(|status| status.cleanup.deleted == 3).await.unwrap();
    relay.stop().await.unwrap();

    let database = format!("database={}", admin::unstable::database_name(&db.conn));
    let billing = || vec![database.clone(), "consumer=billing".to_owned()];
    let expected = [
        (metrics::CLAIMED_LANES, vec![database.clone()], 3 * 64),
        (metrics::CLEANED, vec![database.clone()], 3),
        (metrics::CLEANED_INBOX, vec![database.clone()], 3),
        (metrics::CLEANUP_FAILURES, vec![database.clone()], 1),
        (metrics::CONSUMER_APPLIED, billing(), 3),
        (metrics::CONSUMER_LAG_SECONDS, billing(), 3),
        (metrics::EXPIRED_LEASES, vec![database.clone()], 0),
        (metrics::HANDLER_DURATION_SECONDS, [billing(), vec!["event_type=order.placed".to_owned()]].concat(), 3),
        (metrics::PUBLISH_LAG_SECONDS, vec![database.clone()], 3),
        (metrics::PUBLISH_SECONDS, vec![database.clone()], 3),
        (metrics::PUBLISHED, vec![database.clone()], 3),
    ];
    assert_eq!(metric_counts(&snapshotter), expected.map(|(name, labels, value)| (name.to_owned(), labels, value)));
}

async fn assert_takeover_counts_expired_leases(kind: Kind) {
    let recorder = DebuggingRecorder::new();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(kind).await;
    let past = if kind == Kind::Sqlite { "1" } else { "'2020-01-01 00:00:00'" };
    db.run(&format!("UPDATE outbox_lanes SET claimed_by = 'crashed', claim_until = {past} WHERE lane < 5")).await;
    // The second relay claims released lanes, which do not count.
    for _ in 0..2 {
        let relay = long_lease_relay(&db.conn, Recorder::new()).start().await.unwrap();
        relay.status().wait_for(|status| status.lanes == 64).await.unwrap();
        relay.stop().await.unwrap();
    }
    let counts = metric_counts(&recorder.snapshotter());
    assert_eq!(counts.iter().find(|(name, ..)| name == metrics::EXPIRED_LEASES).unwrap().2, 5);
}

#[tokio::test]
async fn takeover_counts_expired_leases_on_sqlite() {
    assert_takeover_counts_expired_leases(Kind::Sqlite).await;
}

#[tokio::test]
#[ignore = "requires PostgreSQL"]
async fn takeover_counts_expired_leases_on_postgres() {
    assert_takeover_counts_expired_leases(Kind::Postgres).await;
}

#[tokio::test]
#[ignore = "requires MariaDB"]
async fn takeover_counts_expired_leases_on_mariadb() {
    assert_takeover_counts_expired_leases(Kind::MariaDb).await;
}
