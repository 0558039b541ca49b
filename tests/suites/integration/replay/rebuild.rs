//! Rebuilding a consumer's state from the event log.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::{
        AdminError,
        repair::{self, Audit, Target},
    },
    replay::{OnBadEvent, Replay, Selection},
};
use sea_orm::{ConnectOptions, Database};

use crate::{
    consumer::{
        fixture::{Broker, effects, fast_retries, inbox_rows, last_sequence, parked, until, within},
        shop::{Change, Gate, book, booked, bookings, publish, raise, shop, unbook},
    },
    relay::{fast_relay, pending},
    support::{ConsumerBuilderExt as _, Kind, TestDb, publisher::Recorder},
};

/// Starts the `billing` consumer and returns its broker and status receiver.
macro_rules! billing {
    ($db:expr, $handler:expr) => {{
        let consumer = Consumer::builder($db.clone(), "billing").retries(fast_retries()).on($handler);
        let status = consumer.status();
        let (broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        (broker, status)
    }};
}

/// Creates a rebuild of the `billing` consumer.
macro_rules! rebuild {
    ($db:expr, $handler:expr) => {
        Replay::rebuild($db.clone(), Selection::all(), Consumer::builder($db.clone(), "billing").on($handler), unbook)
    };
}

#[databases(sqlite, postgres, mariadb)]
async fn rebuild_restores_state_from_log(db: TestDb) {
    let (ids, live) = shop(&db, 20, 6).await;
    let (mut broker, mut status) = billing!(db.conn, book);
    for event in &live {
        broker.settle(event).await;
    }
    // Corrupt the read model.
    db.run("DELETE FROM ledger WHERE seq > 3").await;
    let outcome = within(rebuild!(db.conn, book).run()).await.unwrap();
    assert_eq!((outcome.sent, outcome.rejected, outcome.was_stopped), (120, 0, false));
    for id in &ids {
        assert_eq!(booked(&db, *id).await, bookings("replay", 1..=6));
        assert_eq!(last_sequence(&db.conn, &id.to_string()).await, Some(6));
    }
    assert_eq!(inbox_rows(&db.conn).await, 120);
    // After the rebuild, an old event is still deduplicated and a new event is delivered as live.
    broker.settle(&live[0]).await;
    raise(&db.conn, ids[7], 1).await;
    broker.settle(&publish(&db).await[0]).await;
    until(&mut status, |status| status.applied == 121).await;
    let mut expected = bookings("replay", 1..=6);
    expected.push("live 7".to_owned());
    assert_eq!(booked(&db, ids[7]).await, expected);
    assert_eq!(inbox_rows(&db.conn).await, 121);
}

async fn assert_live_events_follow_rebuild(db: TestDb) {
    let (ids, live) = shop(&db, 3, 4).await;
    let (mut broker, mut status) = billing!(db.conn, book);
    for event in &live {
        broker.settle(event).await;
    }
    // Block the rebuild in the handler of its first event.
    let gate = Gate::new(|delivery| delivery.is_replay() && delivery.aggregate_sequence() == 1);
    let handler_gate = gate.clone();
    let replay = rebuild!(db.conn, async move |change: Change, delivery: Delivery, tx: &Tx| {
        handler_gate.pass(&delivery).await;
        book(change, delivery, tx).await
    });
    let running = tokio::spawn(replay.run());
    gate.wait_for_arrivals(1).await;
    for id in &ids {
        raise(&db.conn, *id, 5).await;
    }
    let new_events = publish(&db).await;
    assert_eq!(new_events.len(), 3);
    for event in &new_events {
        broker.settle(event).await;
        let aggregate = &event.context.aggregate_id;
        assert_eq!(parked(&db.conn, aggregate).await, ["5 behind_parked 0"]);
    }
    // Redeliver an old event during the rebuild.
    broker.settle(&live[0]).await;
    gate.open();
    assert_eq!(within(running).await.unwrap().unwrap().sent, 12);
    until(&mut status, |status| status.applied == 15).await;
    for id in &ids {
        let mut expected = bookings("replay", 1..=4);
        expected.push("live 5".to_owned());
        assert_eq!(booked(&db, *id).await, expected);
    }
    // The redelivered event was discarded as a duplicate.
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
}

/// SQLite allows only one writer, so the blocked handler would also block live deliveries.
#[databases(postgres, mariadb)]
async fn live_events_are_parked_until_rebuild_ends(db: TestDb) {
    assert_live_events_follow_rebuild(db).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn live_events_are_parked_with_serializable_default_isolation() {
    let mut db = TestDb::new(Kind::Postgres).await;
    let name = db.url.rsplit('/').next().unwrap();
    db.run(&format!("ALTER DATABASE {name} SET default_transaction_isolation = 'serializable'")).await;
    db.conn = db.connect().await;
    assert_live_events_follow_rebuild(db).await;
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_waits_for_in_flight_delivery(db: TestDb) {
    let (ids, live) = shop(&db, 2, 3).await;
    // Block an aggregate's first event, whose position row is invisible to the rebuild until it commits.
    let first = live[0].context.event_id;
    let gate = Gate::new(move |delivery| delivery.event_id() == first && !delivery.is_replay());
    let handler_gate = gate.clone();
    let (mut broker, _status) = billing!(db.conn, async move |change: Change, delivery: Delivery, tx: &Tx| {
        book(change, delivery.clone(), tx).await?;
        handler_gate.pass(&delivery).await;
        Ok(())
    });
    broker.deliver(&live[0]).await;
    gate.wait_for_arrivals(1).await;
    let running = tokio::spawn(rebuild!(db.conn, book).run());
    if db.kind != Kind::Sqlite {
        // The rebuild has been requested but does not hold the lock yet.
        db.until("SELECT count(*) FROM consumer_rebuilds", 1).await;
        let other = live.iter().find(|event| event.context.aggregate_id != live[0].context.aggregate_id).unwrap();
        broker.settle(other).await;
        assert_eq!(parked(&db.conn, &other.context.aggregate_id).await, ["1 behind_parked 0"]);
        assert_eq!(db.count("SELECT count(*) FROM consumer_rebuild_locks WHERE locked_by IS NOT NULL").await, 0);
    }
    gate.open();
    assert_eq!(within(running).await.unwrap().unwrap().sent, 6);
    assert_eq!(broker.acknowledged().await, live[0].context.event_id);
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    for id in &ids {
        assert_eq!(effects(&db.conn, &id.to_string()).await, [1, 2, 3]);
    }
    assert_eq!(inbox_rows(&db.conn).await, 6);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuilds_with_concurrent_deliveries_apply_each_event_once(db: TestDb) {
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
    // Every parked event is eventually applied or discarded as a duplicate.
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    until(&mut status, |_| true).await;
    for id in &ids {
        let sequences: Vec<i64> = effects(&db.conn, &id.to_string()).await;
        assert_eq!(sequences, [1, 2, 3, 4, 5]);
    }
    assert_eq!(inbox_rows(&db.conn).await, 60);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_retries_quarantined_events(db: TestDb) {
    let (ids, live) = shop(&db, 2, 4).await;
    let is_fixed = Arc::new(AtomicBool::new(false));
    let accepts = Arc::clone(&is_fixed);
    let failing = async move |change: Change, delivery: Delivery, tx: &Tx| {
        if matches!(&change, Change::Raised(raised) if raised.by_cents == 2) && !accepts.load(Ordering::SeqCst) {
            return Err(HandlerError::msg("no good"));
        }
        book(change, delivery, tx).await
    };
    let (mut broker, mut status) = billing!(db.conn, failing.clone());
    for event in &live {
        broker.settle(event).await;
    }
    until(&mut status, |status| status.quarantined == 2).await;
    let quarantined = repair::list(&db.conn, Target::Consumer("billing"), None, 9).await.unwrap();
    let first_order_event = quarantined.iter().find(|event| event.aggregate_id == ids[0].to_string()).unwrap();
    is_fixed.store(true, Ordering::SeqCst);
    within(rebuild!(db.conn, failing).run()).await.unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    for id in &ids {
        let expected: Vec<String> = ["replay 1", "replay 2", "live 3", "live 4"].map(String::from).into();
        assert_eq!(booked(&db, *id).await, expected);
    }
    let audit = Audit::new("ada", "twice");
    let error = repair::apply(
        &db.conn,
        Target::Consumer("billing"),
        first_order_event.event_id,
        None,
        repair::Change::Skip,
        audit,
    )
    .await
    .unwrap_err();
    assert!(matches!(error, AdminError::NotParked { .. }), "{error:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn continue_policy_parks_failing_events(db: TestDb) {
    let (ids, _) = shop(&db, 2, 3).await;
    let failing = async |change: Change, delivery: Delivery, tx: &Tx| match change {
        Change::Raised(raised) if raised.by_cents == 1 => Err(HandlerError::msg("no good")),
        change => book(change, delivery, tx).await,
    };
    let outcome = within(rebuild!(db.conn, failing).on_rejected(OnBadEvent::Continue).run()).await.unwrap();
    assert_eq!((outcome.sent, outcome.rejected), (6, 2));
    let waiting = parked(&db.conn, &ids[0].to_string()).await;
    assert_eq!(waiting, ["2 failing 1", "3 behind_parked 0"]);
    let (_broker, mut status) = billing!(db.conn, book);
    until(&mut status, |status| status.applied == 4).await;
    // Parked events keep the replay header.
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_waits_for_pending_events(db: TestDb) {
    let (ids, _) = shop(&db, 2, 2).await;
    raise(&db.conn, ids[0], 7).await;
    let (pass_tx, mut passes) = tokio::sync::watch::channel(0);
    let replay = rebuild!(db.conn, book).on_progress(move |progress| {
        pass_tx.send_replace(progress.pass);
    });
    let running = tokio::spawn(replay.run());
    within(passes.wait_for(|pass| *pass >= 2)).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=2));
    assert_eq!(pending(&db).await, 1);
    let relay = fast_relay(&db.conn, Recorder::new()).start().await.unwrap();
    assert_eq!(within(running).await.unwrap().unwrap().sent, 5);
    relay.stop().await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_works_with_one_connection_and_short_lease(db: TestDb) {
    let (ids, _) = shop(&db, 2, 3).await;
    let single_conn = db.connect_with(1).await;
    let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 3);
    let handler_gate = gate.clone();
    let replay = rebuild!(single_conn, async move |change: Change, delivery: Delivery, tx: &Tx| {
        handler_gate.pass(&delivery).await;
        book(change, delivery, tx).await
    })
    .lease(std::time::Duration::from_millis(2_100));
    let running = tokio::spawn(replay.run());
    gate.wait_for_arrivals(1).await;
    gate.open();
    assert_eq!(within(running).await.unwrap().unwrap().sent, 6);
    assert_eq!(booked(&db, ids[1]).await, bookings("replay", 1..=3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL and MariaDB"]
async fn log_and_inbox_can_use_different_databases() {
    let log = TestDb::new(Kind::Postgres).await;
    let (ids, _) = shop(&log, 3, 4).await;
    for kind in [Kind::Sqlite, Kind::MariaDb, Kind::Postgres] {
        let db = TestDb::new(kind).await;
        crate::consumer::fixture::make_ledger(&db.conn).await;
        let mut options = ConnectOptions::new(&db.url);
        options.sqlx_logging(false);
        let inbox_conn = Database::connect(options).await.unwrap();
        let consumer = Consumer::builder(inbox_conn, "billing").on(book);
        let outcome = within(Replay::rebuild(log.conn.clone(), Selection::of("order"), consumer, unbook).run()).await;
        assert_eq!(outcome.unwrap().sent, 12);
        for id in &ids {
            assert_eq!(booked(&db, *id).await, bookings("replay", 1..=4));
        }
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn discarded_message_moves_no_position_and_stays_discarded(db: TestDb) {
    let (ids, live) = shop(&db, 1, 2).await;
    let (order, billing) = (ids[0].to_string(), Target::Consumer("billing"));
    let (mut broker, _status) = billing!(db.conn, book);
    let mut wild = live[1].clone();
    (wild.context.event_id, wild.context.aggregate_sequence) = (uuid::Uuid::now_v7(), i64::MAX);
    broker.settle(&live[0]).await;
    broker.settle(&wild).await;
    let found = repair::find(&db.conn, billing, wild.context.event_id).await.unwrap().unwrap();
    assert_eq!(found.missing_events(), i64::MAX.unsigned_abs() - 2);
    let audit = Audit::new("ada", "the sequence is corrupt");
    repair::apply(&db.conn, billing, found.event_id, None, repair::Change::Discard, audit).await.unwrap();
    broker.settle(&wild).await;
    assert_eq!((parked(&db.conn, &order).await.len(), last_sequence(&db.conn, &order).await), (0, Some(1)));

    broker.settle(&live[1]).await;
    within(rebuild!(db.conn, book).run()).await.unwrap();
    broker.settle(&wild).await;
    assert_eq!((parked(&db.conn, &order).await.len(), last_sequence(&db.conn, &order).await), (0, Some(2)));
    assert_eq!(effects(&db.conn, &order).await, [1, 2]);
}
