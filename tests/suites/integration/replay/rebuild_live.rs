//! Rebuilds of a running consumer, with deliveries before, during and after the reset.

use std::time::Duration;

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::repair::{self, Audit, Target},
    replay::{Replay, ReplayError, Selection},
};
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};

use crate::{
    consumer::{
        fixture::{Broker, fast_retries, last_sequence, parked, until, within},
        shop,
        shop::{book, booked, bookings, expire_inbox, publish, raise, shop, unbook},
    },
    support::{ConsumerBuilderExt as _, Kind, TestDb},
};

macro_rules! billing {
    ($db:expr) => {
        Consumer::builder($db.conn.clone(), "billing").batch_size(16).retries(fast_retries()).on(book)
    };
}

#[databases(sqlite, postgres, mariadb)]
async fn rebuild_includes_events_applied_after_failed_reset(db: TestDb) {
    let (ids, live) = shop(&db, 1, 2).await;
    let consumer = billing!(db);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    let reset = async |_: &Tx| Err(HandlerError::msg("not today"));
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), reset);
    let id = replay.id();
    let result = within(replay.run()).await;
    assert!(matches!(result, Err(ReplayError::Reset(_))), "{result:?}");
    // The consumer applies another event before the resumed rebuild resets its state.
    raise(&db.conn, ids[0], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    until(&mut status, |status| status.applied == 3).await;
    within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
    assert_eq!(last_sequence(&db.conn, &ids[0].to_string()).await, Some(3));
    raise(&db.conn, ids[0], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, [""; 0]);
}

/// Excludes SQLite, because the test needs concurrent write transactions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn rebuild_includes_events_applied_between_start_and_reset() {
    for kind in [Kind::Postgres, Kind::MariaDb] {
        let db = TestDb::new(kind).await;
        let (ids, live) = shop(&db, 1, 2).await;
        let consumer = billing!(db);
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live {
            broker.settle(event).await;
        }
        // Share-lock the rebuild lock row, as an in-flight delivery does.
        let delivery_tx = db.conn.begin().await.unwrap();
        let shared = db.by_kind("", " FOR SHARE", " LOCK IN SHARE MODE");
        delivery_tx.execute_unprepared(&format!("SELECT locked_by FROM consumer_rebuild_locks{shared}")).await.unwrap();
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook);
        let running = tokio::spawn(replay.run());
        db.until("SELECT count(*) FROM consumer_rebuilds", 1).await;
        // The simulated delivery applies an event that was saved after the rebuild started.
        raise(&db.conn, ids[0], 1).await;
        let third = publish(&db).await[0].context.event_id;
        delivery_tx.execute_unprepared("UPDATE consumer_positions SET last_sequence = 3").await.unwrap();
        let claim = format!("INSERT INTO processed_events (consumer_name, event_id) VALUES ('billing', '{third}')");
        delivery_tx.execute_unprepared(&claim).await.unwrap();
        delivery_tx.commit().await.unwrap();
        within(running).await.unwrap().unwrap();
        assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn late_duplicate_is_flagged_as_replayed(db: TestDb) {
    let (ids, live) = shop(&db, 1, 4).await;
    let consumer = billing!(db);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    let failing = Consumer::builder(db.conn.clone(), "billing")
        .on(async |_: shop::Change, _: Delivery, _: &Tx| Err(HandlerError::msg("no good")));
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing, unbook);
    let previous = replay.id();
    within(replay.run()).await.unwrap_err();
    broker.settle(&live[2]).await;
    let expected = ["1 failing 1", "2 behind_parked 0", "3 behind_parked 0", "4 behind_parked 0"];
    assert_eq!(parked(&db.conn, &ids[0].to_string()).await, expected);
    // A replacement rebuild keeps track of the events applied before the first rebuild.
    let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(previous);
    within(second.run()).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=4));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replacement_rebuild_does_not_repeat_effects(db: TestDb) {
    let (ids, live) = shop(&db, 1, 4).await;
    let consumer = billing!(db);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live[..2] {
        broker.settle(event).await;
    }
    let failing =
        Consumer::builder(db.conn.clone(), "billing").on(async |change: shop::Change, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == 4 {
                return Err(HandlerError::msg("no good"));
            }
            book(change, delivery, tx).await
        });
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing, unbook);
    let previous = replay.id();
    within(replay.run()).await.unwrap_err();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
    // The first copy is a duplicate. The second is the first live delivery of its event.
    broker.settle(&live[1]).await;
    broker.settle(&live[2]).await;
    let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(previous);
    within(second.run()).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    let expected: Vec<String> = ["replay 1", "replay 2", "live 3", "replay 4"].map(String::from).into();
    assert_eq!(booked(&db, ids[0]).await, expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn repairs_survive_rebuild(db: TestDb) {
    let (ids, live) = shop(&db, 1, 5).await;
    let failing = async |change: shop::Change, delivery: Delivery, tx: &Tx| match change {
        shop::Change::Raised(raised) if raised.by_cents <= 2 => Err(HandlerError::msg("no good")),
        change => book(change, delivery, tx).await,
    };
    let once = outbox_runtime::RetryPolicy::default().max_attempts(1);
    let consumer = Consumer::builder(db.conn.clone(), "billing").retries(once).on(failing);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    let audit = Audit::new("ada", "twice");
    until(&mut status, |status| status.quarantined == 1).await;
    repair::apply(&db.conn, Target::Consumer("billing"), live[1].context.event_id, None, repair::Change::Skip, audit)
        .await
        .unwrap();
    until(&mut status, |status| status.quarantined == 2).await;
    let replacement = serde_json::json!({ "by_cents": 70 });
    let target = Target::Consumer("billing");
    repair::apply(
        &db.conn,
        target,
        live[2].context.event_id,
        None,
        crate::support::replace_json("order.raised", 1, &replacement),
        audit,
    )
    .await
    .unwrap();
    until(&mut status, |status| status.applied == 4).await;

    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    let expected: Vec<String> = ["replay 1", "replay 3", "replay 4", "replay 5"].map(String::from).into();
    assert_eq!(booked(&db, ids[0]).await, expected);
    assert_eq!(db.count("SELECT amount FROM ledger WHERE seq = 3").await, 70);
    assert_eq!(last_sequence(&db.conn, &ids[0].to_string()).await, Some(5));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn late_duplicate_is_flagged_as_replayed_after_inbox_cleanup(db: TestDb) {
    let (ids, live) = shop(&db, 1, 3).await;
    let consumer = billing!(db);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    expire_inbox(&db, Duration::from_millis(1)).await;
    broker.settle(&live[0]).await;
    until(&mut status, |status| status.conflicts == 1).await;
    // The event's external effects, such as sending an email, have already happened.
    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
}

/// Simulates a producer that was restored from a backup and reused sequence 3, which the consumer has already applied.
async fn assert_reused_sequence_is_live(db: TestDb, clean_inbox: bool) {
    let (ids, live) = shop(&db, 1, 3).await;
    let consumer = billing!(db);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    if clean_inbox {
        expire_inbox(&db, Duration::from_hours(1)).await;
    }
    let mut reissued = live[2].clone();
    reissued.context.event_id = uuid::Uuid::now_v7();
    db.run(&format!(
        "UPDATE outbox_events SET event_id = '{}' WHERE aggregate_sequence = 3",
        reissued.context.event_id
    ))
    .await;
    broker.settle(&reissued).await;
    until(&mut status, |status| status.conflicts == 1).await;
    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    assert_eq!(booked(&db, ids[0]).await, ["replay 1", "replay 2", "live 3"]);
    // The new event has now been applied once, so a second rebuild flags it as replayed.
    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reused_sequence_is_not_flagged_as_replayed(db: TestDb) {
    assert_reused_sequence_is_live(db, false).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn reused_sequence_is_not_flagged_as_replayed_after_inbox_cleanup(db: TestDb) {
    assert_reused_sequence_is_live(db, true).await;
}
