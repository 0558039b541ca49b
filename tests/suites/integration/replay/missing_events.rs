//! Replaying logged events to a consumer that may have missed some.

use std::time::Duration;

use outbox_runtime::{
    Consumer,
    replay::{Replay, Selection},
};
use outbox_test_support::{
    TestDb,
    consumer::{
        Broker, effects, fast_retries, inbox_rows, parked,
        shop::{book, expire_inbox, publish, raise, shop},
    },
    publisher::Recorder,
    retention::age,
    wait::within,
};

fn start_billing(db: &TestDb) -> Broker {
    let (broker, source) = Broker::new();
    tokio::spawn(Consumer::builder(db.conn.clone(), "billing").retries(fast_retries()).on(book).run(source));
    broker
}

/// Replays `selection` through `broker`, and returns the number of events.
async fn replay(db: &TestDb, broker: &mut Broker, selection: Selection) -> u64 {
    let recorder = Recorder::new();
    let outcome = within(Replay::publish(db.conn.clone(), selection, recorder.clone()).run()).await.unwrap();
    for event in recorder.log() {
        broker.settle(&event).await;
    }
    outcome.sent
}

#[databases(sqlite, postgres, mariadb)]
async fn replay_applies_only_missing_events(db: TestDb) {
    let (ids, live) = shop(&db, 4, 5).await;
    let mut broker = start_billing(&db);
    // The broker has lost the third event of each order.
    for event in live.iter().filter(|event| event.context.aggregate_sequence != 3) {
        broker.settle(event).await;
    }
    assert_eq!(replay(&db, &mut broker, Selection::all().recipient("shipping")).await, 20);
    assert_eq!(effects(&db.conn, &ids[0].to_string()).await, [1, 2]);
    assert_eq!(replay(&db, &mut broker, Selection::all().recipient("billing")).await, 20);
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    for id in &ids {
        assert_eq!(effects(&db.conn, &id.to_string()).await, [1, 2, 3, 4, 5]);
    }
    assert_eq!(inbox_rows(&db.conn).await, 20);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn events_cleaned_from_inbox_are_dropped(db: TestDb) {
    let (ids, live) = shop(&db, 1, 4).await;
    let (mut broker, source) = Broker::new();
    let retention = Duration::from_hours(1);
    let billing = Consumer::builder(db.conn.clone(), "billing");
    let running = tokio::spawn(billing.on(book).run(source));
    for event in &live {
        broker.settle(event).await;
    }
    drop(broker);
    within(running).await.unwrap().unwrap();
    age(&db, "outbox_events", "occurred_at", 24 * 365, "1 = 1").await;
    expire_inbox(&db, retention).await;
    let mut broker = start_billing(&db);
    let order = ids[0].to_string();
    assert_eq!(replay(&db, &mut broker, Selection::all()).await, 4);
    assert_eq!(parked(&db.conn, &order).await, [""; 0]);
    // The dropped events do not block later ones.
    raise(&db.conn, ids[0], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    assert_eq!(effects(&db.conn, &order).await, [1, 2, 3, 4, 5]);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn partial_replay_of_new_aggregate_waits_for_earlier_events(db: TestDb) {
    let order = shop(&db, 1, 4).await.0[0].to_string();
    let mut broker = start_billing(&db);
    replay(&db, &mut broker, Selection::of("order").sequences(3, 4)).await;
    assert_eq!(parked(&db.conn, &order).await, ["3 gap 0", "4 behind_parked 0"]);
    replay(&db, &mut broker, Selection::all()).await;
    db.until("SELECT count(*) FROM outbox_consumer_parked", 0).await;
    assert_eq!(effects(&db.conn, &order).await, [1, 2, 3, 4]);
}
