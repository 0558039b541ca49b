//! A consumer's state, built anew from the log.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::repair::{self, Audit, RepairError, Target},
    replay::{OnBadEvent, Replay, Selection},
};
use sea_orm::{ConnectOptions, Database};

use crate::{
    consumer::{
        fixture::{Broker, effects, inbox_rows, mark, parked, soon, until, within},
        shop::{Change, Gate, all, book, booked, publish, raise, shop, unbook},
    },
    relay::{pending, quick},
    support::{Kind, TestDb, each_database, publisher::Recorder},
};

/// Starts a run that books what the broker delivers.
macro_rules! billing {
    ($db:expr, $handler:expr) => {{
        let consumer = Consumer::builder($db.clone(), "billing").retries(soon()).on($handler);
        let status = consumer.status();
        let (broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        (broker, status)
    }};
}

/// A rebuild with the handler.
macro_rules! rebuild {
    ($db:expr, $handler:expr) => {
        Replay::rebuild($db.clone(), Selection::all(), Consumer::builder($db.clone(), "billing").on($handler), unbook)
    };
}

each_database! {
    async fn it_leaves_what_the_log_says(db: TestDb) {
        let (ids, live) = shop(&db, 20, 6).await;
        let (mut broker, mut status) = billing!(db.conn, book);
        for event in &live {
            broker.settle(event).await;
        }
        // Somebody has damaged the read model.
        db.run("DELETE FROM ledger WHERE seq > 3").await;
        let outcome = within(rebuild!(db.conn, book).run()).await.unwrap();
        assert_eq!((outcome.sent, outcome.rejected, outcome.was_stopped), (120, 0, false));
        for id in &ids {
            assert_eq!(booked(&db, *id).await, all("replay", 1..=6));
            assert_eq!(mark(&db.conn, &id.to_string()).await, Some(6));
        }
        assert_eq!(inbox_rows(&db.conn).await, 120);
        // A late duplicate is one, and what comes next is live.
        broker.settle(&live[0]).await;
        raise(&db.conn, ids[7], 1).await;
        broker.settle(&publish(&db).await[0]).await;
        until(&mut status, |status| status.applied == 121).await;
        let mut expected = all("replay", 1..=6);
        expected.push("live 7".to_owned());
        assert_eq!(booked(&db, ids[7]).await, expected);
        assert_eq!(inbox_rows(&db.conn).await, 121);
    }
}

async fn live_events_wait_for_it(db: TestDb) {
    let (ids, live) = shop(&db, 3, 4).await;
    let (mut broker, mut status) = billing!(db.conn, book);
    for event in &live {
        broker.settle(event).await;
    }
    // The first event of the last aggregate that is replayed waits in its handler.
    let gate = Gate::new(|delivery| delivery.is_replay() && delivery.aggregate_sequence() == 1);
    let passes = gate.clone();
    let replay = rebuild!(db.conn, async move |change: Change, delivery: Delivery, tx: &Tx| {
        passes.pass(&delivery).await;
        book(change, delivery, tx).await
    });
    let running = tokio::spawn(replay.run());
    gate.wait_for_arrivals(1).await;
    if db.kind == Kind::Sqlite {
        // There one writer at a time works: the handler keeps all others out.
        gate.open();
        within(running).await.unwrap().unwrap();
        return;
    }
    for id in &ids {
        raise(&db.conn, *id, 5).await;
    }
    let more = publish(&db).await;
    assert_eq!(more.len(), 3);
    for event in &more {
        broker.settle(event).await;
        let aggregate = &event.context.aggregate_id;
        assert_eq!(parked(&db.conn, aggregate).await, ["5 behind_parked 0"]);
    }
    // Copies of old events change nothing either.
    broker.settle(&live[0]).await;
    gate.open();
    assert_eq!(within(running).await.unwrap().unwrap().sent, 12);
    until(&mut status, |status| status.applied == 15).await;
    for id in &ids {
        let mut expected = all("replay", 1..=4);
        expected.push("live 5".to_owned());
        assert_eq!(booked(&db, *id).await, expected);
    }
    // The old copy was found to be one.
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
}

each_database! {
    async fn events_that_come_meanwhile_are_parked_and_follow(db: TestDb) {
        live_events_wait_for_it(db).await;
    }
}

/// A database that is serializable by default.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn so_they_are_where_a_transaction_sees_one_instant_by_default() {
    let mut db = TestDb::new(Kind::Postgres).await;
    let name = db.url.rsplit('/').next().unwrap();
    db.run(&format!("ALTER DATABASE {name} SET default_transaction_isolation = 'serializable'")).await;
    db.conn = db.connect().await;
    live_events_wait_for_it(db).await;
}

each_database! {
    async fn a_delivery_in_work_is_the_last_before_it(db: TestDb) {
        let (ids, live) = shop(&db, 2, 3).await;
        // The first of its aggregate: nobody else can see its position before it commits.
        let first = live[0].context.event_id;
        let gate = Gate::new(move |delivery| delivery.event_id() == first && !delivery.is_replay());
        let passes = gate.clone();
        let (mut broker, _status) = billing!(db.conn, async move |change: Change, delivery: Delivery, tx: &Tx| {
            book(change, delivery.clone(), tx).await?;
            passes.pass(&delivery).await;
            Ok(())
        });
        broker.deliver(&live[0]).await;
        gate.wait_for_arrivals(1).await;
        let running = tokio::spawn(rebuild!(db.conn, book).run());
        if db.kind != Kind::Sqlite {
            // It wants the consumer, and does not have it.
            db.until("SELECT count(*) FROM consumer_rebuilds", 1).await;
            let other = live.iter().find(|event| event.context.aggregate_id != live[0].context.aggregate_id).unwrap();
            broker.settle(other).await;
            assert_eq!(parked(&db.conn, &other.context.aggregate_id).await, ["1 behind_parked 0"]);
            assert_eq!(db.count("SELECT count(*) FROM consumer_rebuild_locks WHERE locked_by IS NOT NULL").await, 0);
        }
        gate.open();
        assert_eq!(within(running).await.unwrap().unwrap().sent, 6);
        assert_eq!(broker.acknowledged().await, live[0].context.event_id);
        for id in &ids {
            assert_eq!(effects(&db.conn, &id.to_string()).await, [1, 2, 3]);
        }
        assert_eq!(inbox_rows(&db.conn).await, 6);
    }
}

each_database! {
    async fn beside_many_deliveries_nothing_is_lost_or_doubled(db: TestDb) {
        let (ids, live) = shop(&db, 12, 5).await;
        let (mut broker, mut status) = billing!(db.conn, book);
        let mut other = billing!(db.conn, book).0;
        let rebuilding = async {
            for _ in 0..3 {
                within(rebuild!(db.conn, book).run()).await.unwrap();
            }
        };
        let delivering = async {
            for event in &live {
                broker.settle(event).await;
                other.settle(event).await;
            }
        };
        tokio::join!(rebuilding, delivering);
        // Whatever was parked has gone: as a duplicate, or applied.
        db.until("SELECT count(*) FROM consumer_parked", 0).await;
        until(&mut status, |_| true).await;
        for id in &ids {
            let sequences: Vec<i64> = effects(&db.conn, &id.to_string()).await;
            assert_eq!(sequences, [1, 2, 3, 4, 5]);
        }
        assert_eq!(inbox_rows(&db.conn).await, 60);
    }
}

each_database! {
    async fn what_was_quarantined_is_tried_anew(db: TestDb) {
        let (ids, live) = shop(&db, 2, 4).await;
        let is_mended = Arc::new(AtomicBool::new(false));
        let accepts = Arc::clone(&is_mended);
        let refuse = async move |change: Change, delivery: Delivery, tx: &Tx| {
            if matches!(&change, Change::Raised(raised) if raised.by_cents == 2) && !accepts.load(Ordering::SeqCst) {
                return Err(HandlerError::from("no good"));
            }
            book(change, delivery, tx).await
        };
        let (mut broker, mut status) = billing!(db.conn, refuse.clone());
        for event in &live {
            broker.settle(event).await;
        }
        until(&mut status, |status| status.quarantined == 2).await;
        let third = repair::list(&db.conn, Target::Consumer("billing"), None, 9).await.unwrap();
        let of_first = third.iter().find(|event| event.aggregate_id == ids[0].to_string()).unwrap();
        is_mended.store(true, Ordering::SeqCst);
        within(rebuild!(db.conn, refuse).run()).await.unwrap();
        db.until("SELECT count(*) FROM consumer_parked", 0).await;
        for id in &ids {
            let expected: Vec<String> = ["replay 1", "replay 2", "live 3", "live 4"].map(String::from).into();
            assert_eq!(booked(&db, *id).await, expected);
        }
        let audit = Audit { actor: "ada", reason: "twice" };
        let gone = repair::skip(&db.conn, Target::Consumer("billing"), of_first.event_id, audit).await.unwrap_err();
        assert!(matches!(gone, RepairError::NotParked { .. }), "{gone:?}");
    }
}

each_database! {
    async fn a_failing_event_is_parked_if_it_is_told_so(db: TestDb) {
        let (ids, _) = shop(&db, 2, 3).await;
        let refuse = async |change: Change, delivery: Delivery, tx: &Tx| match change {
            Change::Raised(raised) if raised.by_cents == 1 => Err(HandlerError::from("no good")),
            change => book(change, delivery, tx).await,
        };
        let outcome = within(rebuild!(db.conn, refuse).on_rejected(OnBadEvent::Continue).run()).await.unwrap();
        assert_eq!((outcome.sent, outcome.rejected), (6, 2));
        let waiting = parked(&db.conn, &ids[0].to_string()).await;
        assert_eq!(waiting, ["2 failing 1", "3 behind_parked 0"]);
        let (_broker, mut status) = billing!(db.conn, book);
        until(&mut status, |status| status.applied == 4).await;
        // The header stays with what was parked.
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
    }
}

each_database! {
    async fn what_is_pending_is_waited_for(db: TestDb) {
        let (ids, _) = shop(&db, 2, 2).await;
        raise(&db.conn, ids[0], 7).await;
        let (said, mut passes) = tokio::sync::watch::channel(0);
        let replay = rebuild!(db.conn, book).on_progress(move |at| { said.send_replace(at.pass); });
        let running = tokio::spawn(replay.run());
        within(passes.wait_for(|pass| *pass >= 2)).await.unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=2));
        assert_eq!(pending(&db).await, 1);
        let relay = quick(&db.conn, Recorder::new()).start().await.unwrap();
        assert_eq!(within(running).await.unwrap().unwrap().sent, 5);
        relay.stop().await.unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
    }
}

each_database! {
    async fn one_connection_and_a_short_lease_are_enough(db: TestDb) {
        let (ids, _) = shop(&db, 2, 3).await;
        let one = db.connect_with(1).await;
        let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 3);
        let passes = gate.clone();
        let replay = rebuild!(one, async move |change: Change, delivery: Delivery, tx: &Tx| {
            passes.pass(&delivery).await;
            book(change, delivery, tx).await
        })
        .lease(std::time::Duration::from_millis(2_100));
        let running = tokio::spawn(replay.run());
        gate.wait_for_arrivals(1).await;
        gate.open();
        assert_eq!(within(running).await.unwrap().unwrap().sent, 6);
        assert_eq!(booked(&db, ids[1]).await, all("replay", 1..=3));
    }
}

/// The consumer's tables stand elsewhere than the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn the_log_may_stand_in_another_database_of_another_kind() {
    let log = TestDb::new(Kind::Postgres).await;
    let (ids, _) = shop(&log, 3, 4).await;
    for kind in [Kind::Sqlite, Kind::MariaDb, Kind::Postgres] {
        let db = TestDb::new(kind).await;
        crate::consumer::fixture::make_ledger(&db.conn).await;
        let mut options = ConnectOptions::new(&db.url);
        options.sqlx_logging(false);
        let own = Database::connect(options).await.unwrap();
        let consumer = Consumer::builder(own, "billing").on(book);
        let outcome = within(Replay::rebuild(log.conn.clone(), Selection::of("order"), consumer, unbook).run()).await;
        assert_eq!(outcome.unwrap().sent, 12);
        for id in &ids {
            assert_eq!(booked(&db, *id).await, all("replay", 1..=4));
        }
    }
}
