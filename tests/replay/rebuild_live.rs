//! Rebuilds of a consumer that goes on: what it gets before, while and after its state is cleared.

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::repair::{self, Audit, Target},
    replay::{Replay, ReplayError, Selection},
};
use sea_orm::{ConnectionTrait as _, TransactionTrait as _};

use crate::{
    consumer::{
        fixture::{Broker, mark, parked, soon, until, within},
        shop,
        shop::{all, book, booked, publish, raise, shop, unbook},
    },
    relay::orders,
    support::{Kind, TestDb, each_database},
};

macro_rules! billing {
    ($db:expr) => {
        Consumer::builder($db.conn.clone(), "billing").retries(soon()).on(book)
    };
}

each_database! {
    async fn what_was_applied_since_a_reset_failed_is_in_the_log_that_is_read(db: TestDb) {
        let (ids, live) = shop(&db, 1, 2).await;
        let consumer = billing!(db);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live {
            broker.settle(event).await;
        }
        let reset = async |_: &Tx| Err(HandlerError::from("not today"));
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), reset);
        let id = replay.id();
        let refused = within(replay.run()).await;
        assert!(matches!(refused, Err(ReplayError::Reset(_))), "{refused:?}");
        // The consumer goes on, and then its state is cleared after all.
        raise(&db.conn, ids[0], 1).await;
        broker.settle(&publish(&db).await[0]).await;
        until(&mut status, |status| status.applied == 3).await;
        within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
        assert_eq!(mark(&db.conn, &ids[0].to_string()).await, Some(3));
        raise(&db.conn, ids[0], 1).await;
        broker.settle(&publish(&db).await[0]).await;
        assert_eq!(parked(&db.conn, &ids[0].to_string()).await, [""; 0]);
    }
}

/// `SQLite` has one writer at a time, and the consumer's tables are locked here.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn so_is_what_was_applied_between_the_beginning_and_the_clearing() {
    for kind in [Kind::Postgres, Kind::MariaDb] {
        let db = TestDb::new(kind).await;
        let (ids, live) = shop(&db, 1, 2).await;
        let consumer = billing!(db);
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live {
            broker.settle(event).await;
        }
        // Somebody holds the consumer's gate, as a delivery in work does.
        let held = db.conn.begin().await.unwrap();
        let shared = db.either("", " FOR SHARE", " LOCK IN SHARE MODE");
        held.execute_unprepared(&format!("SELECT locked_by FROM consumer_rebuild_locks{shared}")).await.unwrap();
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook);
        let running = tokio::spawn(replay.run());
        db.until("SELECT count(*) FROM consumer_rebuilds", 1).await;
        // What that delivery applies was written after the rebuild had begun.
        raise(&db.conn, ids[0], 1).await;
        let third = publish(&db).await[0].context.event_id;
        held.execute_unprepared("UPDATE consumer_positions SET last_sequence = 3").await.unwrap();
        let claim = format!("INSERT INTO processed_events (consumer_name, event_id) VALUES ('billing', '{third}')");
        held.execute_unprepared(&claim).await.unwrap();
        held.commit().await.unwrap();
        within(running).await.unwrap().unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
    }
}

each_database! {
    async fn what_the_consumer_had_not_applied_is_not_marked_as_replayed(db: TestDb) {
        let (ids, live) = shop(&db, 1, 3).await;
        let consumer = billing!(db);
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live[..2] {
            broker.settle(event).await;
        }
        // Published, and on their way: the third event, and another order.
        let other = orders(&db, 1, 2).await[0];
        publish(&db).await;
        within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
        let expected: Vec<String> = ["replay 1", "replay 2", "live 3"].map(String::from).into();
        assert_eq!(booked(&db, ids[0]).await, expected);
        assert_eq!(booked(&db, other).await, all("live", 1..=2));
        // Their effects have taken place now.
        within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
        assert_eq!(booked(&db, other).await, all("replay", 1..=2));
    }
}

each_database! {
    async fn a_late_copy_of_what_it_had_applied_is_marked_as_replayed(db: TestDb) {
        let (ids, live) = shop(&db, 1, 4).await;
        let consumer = billing!(db);
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live {
            broker.settle(event).await;
        }
        let refuses = Consumer::builder(db.conn.clone(), "billing")
            .on(async |_: shop::Change, _: Delivery, _: &Tx| Err(HandlerError::from("no good")));
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refuses, unbook);
        let former = replay.id();
        within(replay.run()).await.unwrap_err();
        broker.settle(&live[2]).await;
        assert_eq!(parked(&db.conn, &ids[0].to_string()).await, ["3 behind_parked 0"]);
        // Nor does another in its place forget what the consumer had before the first.
        let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(former);
        within(second.run()).await.unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=4));
    }
}

each_database! {
    async fn one_in_its_place_repeats_no_effects(db: TestDb) {
        let (ids, live) = shop(&db, 1, 4).await;
        let consumer = billing!(db);
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live[..2] {
            broker.settle(event).await;
        }
        let refuses = Consumer::builder(db.conn.clone(), "billing").on(
            async |change: shop::Change, delivery: Delivery, tx: &Tx| {
                if delivery.aggregate_sequence() == 4 {
                    return Err(HandlerError::from("no good"));
                }
                book(change, delivery, tx).await
            },
        );
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refuses, unbook);
        let former = replay.id();
        within(replay.run()).await.unwrap_err();
        let expected: Vec<String> = ["replay 1", "replay 2", "live 3"].map(String::from).into();
        assert_eq!(booked(&db, ids[0]).await, expected);
        let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(former);
        within(second.run()).await.unwrap();
        let expected: Vec<String> = ["replay 1", "replay 2", "replay 3", "live 4"].map(String::from).into();
        assert_eq!(booked(&db, ids[0]).await, expected);
    }
}

each_database! {
    async fn repairs_outlast_it(db: TestDb) {
        let (ids, live) = shop(&db, 1, 5).await;
        let refuse = async |change: shop::Change, delivery: Delivery, tx: &Tx| match change {
            shop::Change::Raised(raised) if raised.by_cents <= 2 => Err(HandlerError::from("no good")),
            change => book(change, delivery, tx).await,
        };
        let once = outbox_runtime::RetryPolicy::default().max_attempts(1);
        let consumer = Consumer::builder(db.conn.clone(), "billing").retries(once).on(refuse);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live {
            broker.settle(event).await;
        }
        let audit = Audit { actor: "ada", reason: "twice" };
        until(&mut status, |status| status.quarantined == 1).await;
        repair::skip(&db.conn, Target::Consumer("billing"), live[1].context.event_id, audit).await.unwrap();
        until(&mut status, |status| status.quarantined == 2).await;
        let mended = serde_json::json!({ "by_cents": 70 });
        let target = Target::Consumer("billing");
        repair::replace_json(&db.conn, target, live[2].context.event_id, mended, audit).await.unwrap();
        until(&mut status, |status| status.applied == 4).await;

        within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
        let expected: Vec<String> = ["replay 1", "replay 3", "replay 4", "replay 5"].map(String::from).into();
        assert_eq!(booked(&db, ids[0]).await, expected);
        assert_eq!(db.count("SELECT amount FROM ledger WHERE seq = 3").await, 70);
        assert_eq!(mark(&db.conn, &ids[0].to_string()).await, Some(5));
    }
}

each_database! {
    async fn a_late_copy_of_what_the_inbox_has_forgotten_is_replayed(db: TestDb) {
        let (ids, live) = shop(&db, 1, 3).await;
        let consumer = billing!(db);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live {
            broker.settle(event).await;
        }
        db.run(&format!("DELETE FROM processed_events WHERE event_id = '{}'", live[0].context.event_id)).await;
        broker.settle(&live[0]).await;
        until(&mut status, |status| status.conflicts == 1).await;
        // Its effects outside, say an e-mail, have taken place.
        within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
    }
}

/// The producer was restored from an older state and has given number 3 anew: the consumer has the first one, and its effects.
async fn a_number_was_given_anew(db: TestDb, is_inbox_clean: bool) {
    let (ids, live) = shop(&db, 1, 3).await;
    let consumer = billing!(db);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    let mut anew = live[2].clone();
    anew.context.event_id = uuid::Uuid::now_v7();
    db.run(&format!("UPDATE outbox_events SET event_id = '{}' WHERE aggregate_sequence = 3", anew.context.event_id))
        .await;
    broker.settle(&anew).await;
    until(&mut status, |status| status.conflicts == 1).await;
    if is_inbox_clean {
        db.run("DELETE FROM processed_events").await;
    }
    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    let expected: Vec<String> = ["replay 1", "replay 2", "live 3"].map(String::from).into();
    assert_eq!(booked(&db, ids[0]).await, expected);
    assert_eq!(db.rows("consumer_parked").await, 0);
    // Its effects have taken place now.
    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
}

each_database! {
    async fn a_number_that_was_given_anew_is_not_marked_as_replayed(db: TestDb) {
        a_number_was_given_anew(db, false).await;
    }
}

each_database! {
    async fn nor_is_it_when_the_inbox_has_been_cleaned(db: TestDb) {
        a_number_was_given_anew(db, true).await;
    }
}
