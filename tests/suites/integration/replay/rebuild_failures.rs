//! Rebuilds that are stopped, fail, crash or conflict with another rebuild.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::{
        AdminError,
        repair::{self, Audit, Target},
    },
    replay::{Gaps, Replay, ReplayError, Selection},
};
use sea_orm::ConnectionTrait as _;
use uuid::Uuid;

use crate::{
    consumer::{
        fixture::{Broker, fast_retries, inbox_rows, parked, until, within},
        shop::{Change, Gate, book, booked, bookings, end_leases, publish, raise, shop, unbook},
    },
    support::{ConsumerBuilderExt as _, Kind, TestDb},
};

macro_rules! billing {
    ($db:expr) => {
        Consumer::builder($db.conn.clone(), "billing").retries(fast_retries()).on(book)
    };
}

/// Builds a consumer whose handler fails at the given sequence.
macro_rules! failing_at {
    ($db:expr, $sequence:expr) => {
        Consumer::builder($db.conn.clone(), "billing").on(async |change: Change, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == $sequence {
                return Err(HandlerError::msg("no good"));
            }
            book(change, delivery, tx).await
        })
    };
}

async fn locked_by(db: &TestDb) -> Vec<String> {
    db.texts("SELECT locked_by FROM consumer_rebuild_locks WHERE locked_by IS NOT NULL").await
}

#[databases(sqlite, postgres, mariadb)]
async fn failed_rebuild_resumes_without_second_reset(db: TestDb) {
    let (ids, live) = shop(&db, 3, 4).await;
    let resets = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&resets);
    let reset = async move |tx: &Tx| {
        counter.fetch_add(1, Ordering::SeqCst);
        unbook(tx).await
    };
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing_at!(db, 3), reset.clone());
    let id = replay.id();
    let failed = within(replay.run()).await.unwrap_err();
    assert!(matches!(&failed, ReplayError::Failed { event, .. } if event.aggregate_sequence == 3), "{failed:?}");
    assert_eq!(locked_by(&db).await, [id.to_string()]);
    // While the failed rebuild holds the lock, live events are parked and repairs are rejected.
    let consumer = billing!(db);
    let status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&live[11]).await;
    let last = &live[11].context;
    assert_eq!(parked(&db.conn, &last.aggregate_id).await, ["3 failing 1", "4 behind_parked 0"]);
    let audit = Audit::new("ada", "twice");
    let result = repair::apply(&db.conn, Target::Consumer("billing"), last.event_id, None, repair::Change::Skip, audit)
        .await
        .unwrap_err();
    assert!(matches!(result, AdminError::BeingRebuilt { .. }), "{result:?}");
    // Other replays fail with the ID of the lock holder.
    for result in [
        Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run().await,
        Replay::redeliver(db.conn.clone(), Selection::all(), billing!(db)).run().await,
    ] {
        assert!(matches!(&result, Err(ReplayError::RebuildInProgress(other)) if *other == id), "{result:?}");
    }
    let outcome = within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), reset).run()).await.unwrap();
    assert_eq!((outcome.sent, resets.load(Ordering::SeqCst)), (12, 1));
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    for id in &ids {
        let mut booked = booked(&db, *id).await;
        if id.to_string() == last.aggregate_id {
            // The parked live delivery had never been applied, so it is not flagged as a replay.
            assert_eq!(booked.pop().as_deref(), Some("live 4"));
            booked.push("replay 4".to_owned());
        }
        assert_eq!(booked, bookings("replay", 1..=4));
    }
    assert_eq!(locked_by(&db).await, [""; 0]);
    assert!(status.has_changed().unwrap());
}

#[databases(sqlite, postgres, mariadb)]
async fn stopped_or_aborted_rebuild_can_be_resumed(db: TestDb) {
    let (ids, _) = shop(&db, 3, 4).await;
    let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 2);
    let handler_gate = gate.clone();
    let gated_handler = async move |change: Change, delivery: Delivery, tx: &Tx| {
        handler_gate.pass(&delivery).await;
        book(change, delivery, tx).await
    };
    let consumer = Consumer::builder(db.conn.clone(), "billing").on(gated_handler.clone());
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), consumer, unbook);
    let (id, (stop, stopped)) = (replay.id(), tokio::sync::oneshot::channel::<()>());
    let running = tokio::spawn(replay.run_until(stopped));
    gate.wait_for_arrivals(1).await;
    if db.kind == Kind::MariaDb {
        stop.send(()).unwrap();
        gate.open();
        assert!(within(running).await.unwrap().unwrap().was_stopped);
    } else {
        running.abort();
        assert!(running.await.unwrap_err().is_cancelled());
        gate.open();
        if db.kind == Kind::Postgres {
            let result = Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run().await;
            assert!(matches!(result, Err(ReplayError::AlreadyRunning(_))), "{result:?}");
        }
        end_leases(&db).await;
    }
    let outcome = within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
    assert!(!outcome.was_stopped);
    for id in &ids {
        assert_eq!(booked(&db, *id).await, bookings("replay", 1..=4));
    }
    assert_eq!(inbox_rows(&db.conn).await, 12);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_after_unrecorded_completion_does_not_reset(db: TestDb) {
    let (ids, _) = shop(&db, 2, 3).await;
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook);
    let id = replay.id();
    within(replay.run()).await.unwrap();
    db.run("UPDATE outbox_replays SET state = 'running'").await;
    end_leases(&db).await;
    let reset = async |_: &Tx| Err(HandlerError::msg("reset must not run again"));
    let resume = || Replay::resume_rebuild(db.conn.clone(), id, billing!(db), reset).run();
    assert!(!within(resume()).await.unwrap().was_stopped);
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
    // A leftover rebuild request is removed, again without a reset.
    db.run("UPDATE outbox_replays SET state = 'running'").await;
    db.run(&format!("INSERT INTO consumer_rebuilds (consumer_name, replay_id) VALUES ('billing', '{id}')")).await;
    end_leases(&db).await;
    assert!(!within(resume()).await.unwrap().was_stopped);
    assert_eq!(db.rows("consumer_rebuilds").await, 0);
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
    // After a newer rebuild, resuming fails and leaves the state intact.
    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    db.run(&format!("UPDATE outbox_replays SET state = 'running' WHERE replay_id = '{id}'")).await;
    end_leases(&db).await;
    let result = within(resume()).await;
    assert!(matches!(result, Err(ReplayError::TakenOver(_))), "{result:?}");
    assert_eq!(booked(&db, ids[1]).await, bookings("replay", 1..=3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn replacement_rebuild_must_cover_previous_selection(db: TestDb) {
    let (ids, _) = shop(&db, 2, 4).await;
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing_at!(db, 4), unbook);
    let previous = replay.id();
    within(replay.run()).await.unwrap_err();
    let replace_with =
        |selection| Replay::rebuild(db.conn.clone(), selection, billing!(db), unbook).replaces(previous).run();
    let narrow = within(replace_with(Selection::of("order"))).await;
    assert!(matches!(narrow, Err(ReplayError::NotCovered { .. })), "{narrow:?}");
    assert_eq!(locked_by(&db).await, [previous.to_string()]);
    assert_eq!(within(replace_with(Selection::all())).await.unwrap().sent, 8);
    assert_eq!(locked_by(&db).await, [""; 0]);
    for id in &ids {
        assert_eq!(booked(&db, *id).await, bookings("replay", 1..=4));
    }
    let resumed = Replay::resume_rebuild(db.conn.clone(), previous, billing!(db), unbook).run().await;
    assert!(matches!(resumed, Err(ReplayError::AlreadyCompleted(_))), "{resumed:?}");
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_can_be_resumed_after_failed_replacement(db: TestDb) {
    let (ids, _) = shop(&db, 2, 4).await;
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing_at!(db, 4), unbook);
    let previous = replay.id();
    within(replay.run()).await.unwrap_err();
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}' AND aggregate_sequence = 1", ids[0])).await;
    let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(previous);
    let result = within(second.run()).await;
    assert!(matches!(result, Err(ReplayError::HistoryGap { .. })), "{result:?}");
    let resumed = Replay::resume_rebuild(db.conn.clone(), previous, billing!(db), unbook).gaps(Gaps::Accept);
    within(resumed.run()).await.unwrap();
    assert_eq!(locked_by(&db).await, [""; 0]);
}

/// The blocked handler would hold SQLite's only write lock.
#[databases(postgres, mariadb)]
async fn running_rebuild_stops_writing_when_replaced(db: TestDb) {
    let (ids, _) = shop(&db, 2, 4).await;
    let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 2);
    let handler_gate = gate.clone();
    let consumer =
        Consumer::builder(db.conn.clone(), "billing").on(async move |change: Change, delivery: Delivery, tx: &Tx| {
            handler_gate.pass(&delivery).await;
            book(change, delivery, tx).await
        });
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), consumer, unbook);
    let previous = replay.id();
    let running = tokio::spawn(replay.run());
    gate.wait_for_arrivals(1).await;
    end_leases(&db).await;
    let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(previous);
    let second = tokio::spawn(second.run());
    db.until(&format!("SELECT count(*) FROM outbox_replays WHERE replay_id = '{previous}' AND state = 'done'"), 1)
        .await;
    gate.open();
    let lost = within(running).await.unwrap();
    assert!(matches!(lost, Err(ReplayError::TakenOver(_))), "{lost:?}");
    assert_eq!(within(second).await.unwrap().unwrap().sent, 8);
    for id in &ids {
        assert_eq!(booked(&db, *id).await, bookings("replay", 1..=4));
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn partial_selection_or_failed_reset_leaves_state_intact(db: TestDb) {
    let (ids, live) = shop(&db, 1, 2).await;
    let id = ids[0].to_string();
    let partial = [
        (Selection::of("order").aggregate(&id), "aggregate"),
        (Selection::of("order").sequences(1, 2), "sequences"),
        (Selection::all().event_type("order.placed"), "event_type"),
        (Selection::all().recorded(chrono::DateTime::UNIX_EPOCH, chrono::Utc::now()), "recorded"),
    ];
    for (selection, name) in partial {
        let result = Replay::rebuild(db.conn.clone(), selection, billing!(db), unbook).run().await;
        assert!(matches!(&result, Err(ReplayError::PartialRebuild(condition)) if *condition == name), "{result:?}");
    }
    let consumer = billing!(db);
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    broker.settle(&live[0]).await;
    let result = Replay::rebuild(db.conn.clone(), Selection::of("invoice"), billing!(db), unbook).run().await;
    let Err(ReplayError::NotCovered { aggregate_type, .. }) = &result else { panic!("{result:?}") };
    assert_eq!(aggregate_type, "order");
    // A failed reset is rolled back, and the consumer keeps running.
    let reset = async |tx: &Tx| {
        tx.execute_unprepared("DELETE FROM ledger").await?;
        Err(HandlerError::msg("no such table"))
    };
    let result = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), reset).run().await;
    assert!(matches!(result, Err(ReplayError::Reset(_))), "{result:?}");
    // A reset that swallows a statement error also fails.
    let reset = async |tx: &Tx| {
        let _ = tx.execute_unprepared("DELETE FROM no_such_table").await;
        Ok(())
    };
    let result = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), reset).run().await;
    assert!(matches!(result, Err(ReplayError::Reset(_))), "{result:?}");
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=1));
    broker.settle(&live[1]).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("live", 1..=2));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn history_gap_fails_rebuild_unless_accepted(db: TestDb) {
    let (ids, _) = shop(&db, 2, 5).await;
    let incomplete = ids[1];
    db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{incomplete}' AND aggregate_sequence = 3")).await;
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook);
    let id = replay.id();
    let gap = within(replay.run()).await;
    let Err(ReplayError::HistoryGap { sequence_id, expected: 3, found: Some(4), .. }) = &gap else { panic!("{gap:?}") };
    assert_eq!(*sequence_id, incomplete.to_string());
    let replay = Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).gaps(Gaps::Accept);
    within(replay.run()).await.unwrap();
    let expected: Vec<String> = ["replay 1", "replay 2", "replay 4", "replay 5"].map(String::from).into();
    assert_eq!(booked(&db, incomplete).await, expected);
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=5));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn event_missed_during_rebuild_is_treated_as_gap(db: TestDb) {
    let (ids, _) = shop(&db, 1, 2).await;
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing_at!(db, 2), unbook);
    let id: Uuid = replay.id();
    within(replay.run()).await.unwrap_err();
    raise(&db.conn, ids[0], 3).await;
    raise(&db.conn, ids[0], 4).await;
    let new_events = publish(&db).await;
    let consumer = billing!(db).gap_alert_after(std::time::Duration::from_millis(50));
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    // Deliver sequence 4 but withhold sequence 3.
    broker.settle(&new_events[1]).await;
    within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
    until(&mut status, |status| status.overdue_gaps == 1).await;
    broker.settle(&new_events[0]).await;
    until(&mut status, |status| status.applied == 2).await;
    let mut expected = bookings("replay", 1..=2);
    expected.extend(bookings("live", 3..=4));
    assert_eq!(booked(&db, ids[0]).await, expected);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn rebuild_applies_logged_event_despite_sequence_conflict(db: TestDb) {
    let (ids, live) = shop(&db, 1, 3).await;
    let consumer = billing!(db);
    let mut status = consumer.status();
    let (mut broker, source) = Broker::new();
    tokio::spawn(consumer.run(source));
    for event in &live {
        broker.settle(event).await;
    }
    let mut conflicting = live[1].clone();
    conflicting.context.event_id = Uuid::now_v7();
    broker.settle(&conflicting).await;
    until(&mut status, |status| status.conflicts == 1).await;
    within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
    // The logged event is applied. Later events stay blocked until the conflicting event is repaired.
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=2));
    until(&mut status, |status| status.conflicts == 2).await;
    let audit = Audit::new("ada", "restored");
    repair::apply(
        &db.conn,
        Target::Consumer("billing"),
        conflicting.context.event_id,
        None,
        repair::Change::Skip,
        audit,
    )
    .await
    .unwrap();
    db.until("SELECT count(*) FROM consumer_parked", 0).await;
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=3));
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn resume_after_inbox_cleanup_applies_nothing_twice(db: TestDb) {
    let (ids, _) = shop(&db, 1, 4).await;
    let replay = Replay::rebuild(db.conn.clone(), Selection::all(), failing_at!(db, 4), unbook);
    let id = replay.id();
    within(replay.run()).await.unwrap_err();
    // Simulate a crash before the cursor was saved.
    db.run("UPDATE outbox_replays SET cursor_sequence = 1").await;
    db.run("DELETE FROM processed_events").await;
    within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
    assert_eq!(booked(&db, ids[0]).await, bookings("replay", 1..=4));
    assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
}
