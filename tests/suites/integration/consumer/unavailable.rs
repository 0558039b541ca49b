//! Outages of a handler's dependency, and the rate limit.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    __private::test_hooks::advance_clock,
    Consumer, Delivery, Tx,
    admin::{self, repair::Reason},
    consumer::{
        effects::{CallError, Effects},
        unavailable, unavailable_for,
    },
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::{Added, Broker, add, effects, event, fast_retries, make_ledger, parked, until},
    wait::within,
};

const HOUR: Duration = Duration::from_hours(1);

#[databases(sqlite, postgres, mariadb)]
async fn long_outage_quarantines_nothing_and_resumes_in_order(db: TestDb) {
    make_ledger(&db.conn).await;
    let is_up = Arc::new(AtomicBool::new(false));
    let calls = Arc::new(AtomicU32::new(0));
    let api = (Arc::clone(&is_up), Arc::clone(&calls));
    let builder = Consumer::builder(db.conn.clone(), "billing")
        .retries(fast_retries().max_attempts(1))
        .effects(move |_: Added, _: Delivery, effects: Effects| async move {
            api.1.fetch_add(1, Ordering::SeqCst);
            let is_up = api.0.load(Ordering::SeqCst);
            let call = async move || if is_up { Ok(()) } else { Err(CallError::from(unavailable("HTTP 503"))) };
            effects.at_least_once("charge", call).await?;
            Ok(())
        })
        .on(add::<1>);
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    let mut status = consumer.status();
    for sequence in 1..=3 {
        for aggregate in 0..5 {
            broker.deliver(&event(&aggregate.to_string(), sequence)).await;
        }
    }
    assert!(until(&mut status, |status| status.parked == 15).await.health().ready);
    advance_clock(&db.conn, HOUR).await.unwrap();
    within(async {
        while calls.load(Ordering::SeqCst) < 12 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;

    is_up.store(true, Ordering::SeqCst);
    let status = until(&mut status, |status| status.applied == 15).await;
    assert_eq!((status.failures, status.quarantined), (0, 0));
    for aggregate in 0..5 {
        assert_eq!(effects(&db.conn, &aggregate.to_string()).await, [1, 2, 3]);
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn event_that_is_always_unavailable_blocks_only_its_aggregate(db: TestDb) {
    make_ledger(&db.conn).await;
    let builder = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries().max_attempts(1)).on(
        async |event: Added, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_id() == "a" {
                return Err(unavailable_for(HOUR, "HTTP 429"));
            }
            add(event, delivery, tx).await
        },
    );
    let (mut broker, source) = Broker::new();
    let _consumer = within(builder.start(source)).await.unwrap();
    broker.settle(&event("a", 1)).await;
    broker.settle(&event("a", 2)).await;
    let has_error =
        "SELECT count(*) FROM outbox_consumer_parked WHERE reason = 'unavailable' AND last_error IS NOT NULL";
    for _ in 0..3 {
        // The retry stores its error again.
        db.run("UPDATE outbox_consumer_parked SET last_error = NULL").await;
        advance_clock(&db.conn, 2 * HOUR).await.unwrap();
        db.until(has_error, 1).await;
    }
    broker.settle(&event("b", 1)).await;
    assert_eq!(effects(&db.conn, "b").await, [1]);
    assert_eq!(parked(&db.conn, "a").await, ["1 unavailable 0", "2 behind_parked 0"]);
    let groups = admin::unstable::status(&db.conn).await.unwrap().parked;
    assert!(groups.iter().any(|group| group.reason == Some(Reason::Unavailable) && group.oldest > HOUR), "{groups:?}");
}

#[tokio::test]
async fn retries_do_not_keep_deliveries_from_being_parked() {
    let db = TestDb::new(Kind::Sqlite).await;
    let retries = fast_retries().backoff(Duration::from_millis(100), Duration::from_millis(100));
    let builder = Consumer::builder(db.conn.clone(), "billing").retries(retries).on(
        async |_: Added, delivery: Delivery, _: &Tx| {
            if delivery.aggregate_id() == "healthy" { Ok(()) } else { Err(unavailable("HTTP 503")) }
        },
    );
    let (mut broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    for aggregate in ["a", "b", "c"] {
        broker.settle(&event(aggregate, 1)).await;
    }
    // These fill the buffer.
    for sequence in 2..=100 {
        for aggregate in ["a", "b", "c"] {
            broker.deliver(&event(aggregate, sequence)).await;
        }
    }
    broker.deliver(&event("healthy", 1)).await;
    until(&mut consumer.status(), |status| status.applied == 1).await;
}

#[tokio::test]
async fn new_event_overtakes_due_retries() {
    let db = TestDb::new(Kind::Sqlite).await;
    let failures = Arc::new(AtomicU32::new(0));
    let failures_at_success = Arc::new(AtomicU32::new(0));
    let counters = (Arc::clone(&failures), Arc::clone(&failures_at_success));
    let retries = fast_retries().backoff(Duration::from_millis(100), Duration::from_millis(100));
    let builder = Consumer::builder(db.conn.clone(), "billing").concurrency(1).retries(retries).on(
        async move |_: Added, delivery: Delivery, _: &Tx| {
            if delivery.aggregate_id() == "healthy" {
                counters.1.store(counters.0.load(Ordering::SeqCst), Ordering::SeqCst);
                return Ok(());
            }
            counters.0.fetch_add(1, Ordering::SeqCst);
            Err(unavailable("HTTP 503"))
        },
    );
    let (broker, source) = Broker::new();
    let consumer = within(builder.start(source)).await.unwrap();
    for aggregate in 0..30 {
        broker.deliver(&event(&aggregate.to_string(), 1)).await;
    }
    db.until("SELECT count(*) FROM outbox_consumer_parked", 30).await;
    let before = failures.load(Ordering::SeqCst);
    broker.deliver(&event("healthy", 1)).await;
    until(&mut consumer.status(), |status| status.applied == 1).await;
    let overtaking = failures_at_success.load(Ordering::SeqCst) - before;
    assert!(overtaking < 10, "the event waited for {overtaking} retries");
}

#[tokio::test]
async fn rate_limit_covers_batches_and_parked_events() {
    let db = TestDb::new(Kind::Sqlite).await;
    make_ledger(&db.conn).await;
    let builder = Consumer::builder(db.conn.clone(), "billing").batch_size(50).rate_limit(20).on(add::<1>);
    let (broker, source) = Broker::new();
    // Ten events are parked, and then applied together with the eleventh.
    for sequence in (1..=11).rev() {
        broker.deliver(&event("a", sequence)).await;
    }
    let started = Instant::now();
    let consumer = within(builder.start(source)).await.unwrap();
    until(&mut consumer.status(), |status| status.applied == 11).await;
    assert!(started.elapsed() >= Duration::from_millis(490), "{:?}", started.elapsed());
}
