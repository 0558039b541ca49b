//! What is counted through the facade.

use metrics_util::debugging::{DebugValue, DebuggingRecorder, Snapshotter};
use outbox_runtime::{CleanupConfig, Consumer, Delivery, Envelope, LocalBus, PublishError, Retention, Tx, metrics};

use super::{orders, patient, quick};
use crate::{
    fixtures,
    fixtures::order::{Order, OrderEvent},
    retention::{
        archive::{Mood, Shelf},
        policy::{HOUR, age, keeping, published_long_ago, soon},
    },
    support::{
        Kind, TestDb,
        publisher::{Failing, Recorder},
    },
};

pub type Counted = (String, Vec<String>, u64);

/// Name, labels and value of each counter, and how often each histogram was written, sorted.
pub fn counted(snapshotter: &Snapshotter) -> Vec<Counted> {
    let mut counted: Vec<Counted> = Vec::new();
    for (key, _, description, value) in snapshotter.snapshot().into_vec() {
        assert!(description.is_some(), "{key:?} has no meaning");
        let value = match value {
            DebugValue::Counter(value) => value,
            DebugValue::Histogram(times) => times.len() as u64,
            DebugValue::Gauge(_) => panic!("{key:?} is a gauge"),
        };
        let labels = key.key().labels().map(|label| format!("{}={}", label.key(), label.value())).collect();
        counted.push((key.key().name().to_owned(), labels, value));
    }
    counted.sort();
    counted
}

/// On one thread, so that a recorder of this thread sees all of it.
#[tokio::test]
async fn publications_rejections_and_quarantines_are_counted() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    let judge = |event: &Envelope| match event.payload["total_cents"].as_i64() {
        Some(13) => Err(PublishError::rejected("unlucky")),
        _ => Ok(()),
    };
    let (quarantined, mut seen) = tokio::sync::mpsc::unbounded_channel();
    let publisher = Failing { recorder: Recorder::new(), judge };
    let relay = quick(&db.conn, publisher.clone())
        .on_quarantine(move |event| quarantined.send(event.event_id).unwrap())
        .start()
        .await
        .unwrap();
    for cents in [1, 13, 2] {
        Order::place(cents).save(&db.conn).await.unwrap();
    }
    seen.recv().await.unwrap();
    relay.status().wait_for(|status| status.published == 2).await.unwrap();
    relay.stop().await.unwrap();

    let expected = [
        (metrics::CLAIMED_LANES, vec![], 64),
        (metrics::PUBLISH_LAG_SECONDS, vec![], 2),
        (metrics::PUBLISH_SECONDS, vec![], 3),
        (metrics::PUBLISHED, vec![], 2),
        (metrics::QUARANTINED, vec!["event_type=order.placed".to_owned()], 1),
        (metrics::REJECTED, vec![], 1),
    ];
    let expected = expected.map(|(name, labels, value)| (name.to_owned(), labels, value));
    assert_eq!(counted(&snapshotter), expected);
}

/// As above.
#[tokio::test]
async fn what_cleanup_deletes_and_what_it_fails_at_is_counted() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(Kind::Sqlite).await;
    fixtures::create_tables(&db).await;
    orders(&db, 3, 1).await;
    let bus = LocalBus::new(["billing"]).unwrap();
    let relay = patient(&db.conn, bus.clone()).start().await.unwrap();
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .redelivery_window(HOUR)
        .inbox_retention(HOUR)
        .cleanup_config(soon())
        .on(async |_: OrderEvent, _: Delivery, _: &Tx| Ok(()));
    let mut status = consumer.status();
    let running = tokio::spawn(consumer.run(bus.source("billing").unwrap()));
    relay.status().wait_for(|status| status.published == 3).await.unwrap();
    relay.stop().await.unwrap();
    age(&db, "processed_events", "processed_at", 2, "1 = 1").await;
    status.wait_for(|status| status.cleaned == 3).await.unwrap();
    running.abort();

    published_long_ago(&db).await;
    let shelf = Shelf::new(Mood::Refuses);
    // One pass, which fails; the next is not due before the end.
    let slowly = CleanupConfig::default().interval(HOUR);
    let relay = keeping(&db, Recorder::new(), Retention::For(HOUR)).cleanup_config(slowly).archive(shelf);
    let relay = relay.start().await.unwrap();
    relay.status().wait_for(|status| status.cleanup.last_error.is_some()).await.unwrap();
    relay.stop().await.unwrap();
    // Due at once.
    age(&db, "outbox_cleanup_leases", "next_due", 2, "1 = 1").await;
    let relay =
        keeping(&db, Recorder::new(), Retention::For(HOUR)).cleanup_config(soon().batch(2)).start().await.unwrap();
    relay.status().wait_for(|status| status.cleanup.deleted == 3).await.unwrap();
    relay.stop().await.unwrap();

    let billing = || vec!["consumer=billing".to_owned()];
    let expected = [
        (metrics::CLAIMED_LANES, vec![], 3 * 64),
        (metrics::CLEANED, vec![], 3),
        (metrics::CLEANED_INBOX, vec![], 3),
        (metrics::CLEANUP_FAILURES, vec![], 1),
        (metrics::CONSUMER_APPLIED, billing(), 3),
        (metrics::CONSUMER_LAG_SECONDS, billing(), 3),
        (metrics::PUBLISH_LAG_SECONDS, vec![], 3),
        (metrics::PUBLISH_SECONDS, vec![], 3),
        (metrics::PUBLISHED, vec![], 3),
    ];
    assert_eq!(counted(&snapshotter), expected.map(|(name, labels, value)| (name.to_owned(), labels, value)));
}
