//! Redelivering logged events to a consumer that may have missed some.

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    replay::{Gaps, OnBadEvent, Replay, ReplayError, Selection},
};

use crate::{
    consumer::{
        fixture::{Broker, fast_retries, inbox_rows, parked, until, within},
        shop,
        shop::{Change, book, booked, bookings, shop},
    },
    support::{ConsumerBuilderExt as _, TestDb},
};

#[databases(sqlite, postgres, mariadb)]
async fn redelivery_applies_only_missed_events(db: TestDb) {
    let (ids, live) = shop(&db, 4, 5).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(book);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    // The broker has lost the third event of each order.
    for event in live.iter().filter(|event| event.context.aggregate_sequence != 3) {
        broker.settle(event).await;
    }
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=2));
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(book);
    let replay_status = consumer.status();
    let outcome = within(Replay::redeliver(db.conn.clone(), Selection::all(), consumer).run()).await.unwrap();
    assert_eq!((outcome.sent, outcome.stale_events.len(), outcome.was_stopped), (20, 0, false));
    // The running consumer applies the events that were parked behind the gap.
    until(&mut status, |status| status.applied == 16).await;
    for id in &ids {
        // Missed events are delivered as live, so that their external effects run.
        assert_eq!(booked(&db, *id).await, bookings("live", 1..=5));
    }
    let counts = *replay_status.borrow();
    assert_eq!((counts.applied, counts.duplicates), (4, 16));
    assert_eq!(inbox_rows(&db.conn).await, 20);
}

#[databases(sqlite, postgres, mariadb)]
async fn events_cleaned_from_inbox_are_reported_as_stale(db: TestDb) {
    let (ids, live) = shop(&db, 1, 4).await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(book);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    db.run("DELETE FROM processed_events").await;
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(book);
    let outcome = within(Replay::redeliver(db.conn.clone(), Selection::all(), consumer).run()).await.unwrap();
    let stale: Vec<i64> = outcome.stale_events.iter().map(|event| event.aggregate_sequence).collect();
    assert_eq!((outcome.sent, stale), (4, vec![1, 2, 3, 4]));
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, [""; 0]);
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=4));
    // The stale events do not block later live events.
    shop::raise(&db.conn, ids[0], 1).await;
    broker.settle(&shop::publish(&db).await[0]).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=5));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn handler_error_stops_redelivery_or_parks_event(db: TestDb) {
    let (ids, _) = shop(&db, 2, 4).await;
    let failing_at = |sequence: i64| {
        async move |change: Change, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == sequence {
                return Err(HandlerError::msg("no good"));
            }
            book(change, delivery, tx).await
        }
    };
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(failing_at(2));
    let replay = Replay::redeliver(db.conn.clone(), Selection::all(), consumer);
    let id = replay.id();
    let failed = within(replay.run()).await.unwrap_err();
    let ReplayError::Failed { event, source, .. } = &failed else { panic!("{failed:?}") };
    assert_eq!((event.aggregate_sequence, source.to_string()), (2, "no good".to_owned()));
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
    let resume = |sequence, consumer: &str| {
        let consumer = Consumer::builder(db.conn.clone(), consumer).on(failing_at(sequence));
        Replay::resume_redelivery(db.conn.clone(), id, consumer)
    };
    let other = resume(2, "shipping").run().await.unwrap_err();
    assert!(matches!(&other, ReplayError::TargetMismatch { .. }), "{other:?}");
    let outcome = within(resume(2, "billing").on_rejected(OnBadEvent::Continue).run()).await.unwrap();
    assert_eq!((outcome.rejected, outcome.bad_events.len()), (2, 2));
    for id in &ids {
        assert_eq!(booked(&db, *id).await, bookings("live", 1..=1));
        let waiting = parked(&db.conn, &id.to_string()).await;
        assert_eq!(waiting, ["2 failing 1", "3 behind_parked 0", "4 behind_parked 0"]);
    }
    // A running consumer retries the parked events.
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(book);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.applied == 6).await;
    assert_eq!(booked(&db, ids[1]).await, bookings("live", 1..=4));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn partial_redelivery_of_new_aggregate_waits_for_earlier_events(db: TestDb) {
    let (ids, _) = shop(&db, 1, 4).await;
    let redeliver = |selection, name: &str| {
        let consumer = Consumer::builder(db.conn.clone(), name).on(book);
        Replay::redeliver(db.conn.clone(), selection, consumer)
    };
    let tail = || Selection::of("order").sequences(3, 4);
    within(redeliver(tail(), "billing").run()).await.unwrap();
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["3 gap 0", "4 behind_parked 0"]);
    let outcome = within(redeliver(Selection::all(), "billing").run()).await.unwrap();
    assert!(outcome.stale_events.is_empty());
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(book);
    let mut status = consumer.status();
    let (_broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    until(&mut status, |status| status.applied == 2).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=4));
    // With `Gaps::Accept`, the consumer starts at the first selected sequence.
    db.run("DELETE FROM ledger").await;
    within(redeliver(tail(), "audit").gaps(Gaps::Accept).run()).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 3..=4));
}
