//! Metrics recorded by the consumer.

use metrics_util::debugging::DebuggingRecorder;
use outbox_runtime::{
    Consumer, Delivery, admin,
    consumer::effects::{CallError, Effects},
    metrics,
};
use outbox_test_support::{
    ConsumerBuilderExt as _, Kind, TestDb,
    consumer::{Added, Broker, add, event, event_of, fast_retries, make_ledger, until},
    metrics::metric_counts,
};

fn billing_labels(db: &TestDb) -> Vec<String> {
    vec![format!("database={}", admin::unstable::database_name(&db.conn)), "consumer=billing".to_owned()]
}

/// Uses a single-threaded runtime so that the thread-local recorder captures every metric.
#[tokio::test]
async fn deliveries_are_counted_by_outcome() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(add::<1>);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    let second = event("a", 2);
    let mut unreadable = event("c", 1);
    unreadable.payload = serde_json::json!({ "amount": "much" });
    for event in [event_of("unknown.type", 1, "a", 1), second.clone(), event_of("ledger.added", 2, "b", 1), unreadable]
    {
        broker.settle(&event).await;
    }
    broker.settle(&second).await;
    let names = [
        metrics::CONSUMER_APPLIED,
        metrics::CONSUMER_DUPLICATES,
        metrics::CONSUMER_FAILURES,
        metrics::CONSUMER_LAG_SECONDS,
        metrics::CONSUMER_NEWER_VERSION,
        metrics::CONSUMER_QUARANTINED,
        metrics::CONSUMER_UNHANDLED,
    ];
    let mut expected = names.map(|name| (name.to_owned(), billing_labels(&db), 1)).to_vec();
    let labels = [billing_labels(&db), vec!["event_type=(other)".to_owned()]].concat();
    expected.push((metrics::HANDLER_DURATION_SECONDS.to_owned(), labels, 1));
    assert_eq!(metric_counts(&snapshotter), expected);
}

#[tokio::test]
async fn effects_are_counted_by_outcome() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing")
        .retries(fast_retries())
        .effects(async |event: Added, _: Delivery, effects: Effects| {
            effects.idempotent("charge", async |_| Ok(())).await?;
            effects
                .idempotent("ship", async |_| if event.amount == 1 { Ok(()) } else { Err(CallError::rejected("no")) })
                .await?;
            Ok(())
        })
        .on(add::<1>);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("a", 2)).await;
    until(&mut status, |status| status.applied == 1 && status.quarantined == 1).await;
    let calls: Vec<_> =
        metric_counts(&snapshotter).into_iter().filter(|(name, ..)| name == metrics::CONSUMER_EFFECTS).collect();
    let labels = |state: &str| [billing_labels(&db), vec![format!("state={state}")]].concat();
    assert_eq!((&calls[0].1, &calls[1].1), (&labels("failed"), &labels("succeeded")));
    // Two charges and one shipment. Successful steps are not repeated on retry.
    assert_eq!(calls[1].2, 3);
}

#[tokio::test]
async fn mid_stream_joins_are_counted() {
    let recorder = DebuggingRecorder::new();
    let snapshotter = recorder.snapshotter();
    let _guard = ::metrics::set_default_local_recorder(&recorder);
    metrics::describe();

    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    let (mut broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").join_mid_stream(true).on(add::<1>).run(source));
    for event in [event("a", 7), event("a", 8), event("b", 1)] {
        broker.settle(&event).await;
    }
    let expected = (metrics::CONSUMER_JOINED.to_owned(), billing_labels(&db), 1);
    assert!(metric_counts(&snapshotter).contains(&expected));
}
