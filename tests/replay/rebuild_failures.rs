//! Rebuilds that stop, fail, die or meet another.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use outbox_runtime::{
    Consumer, Delivery, HandlerError, Tx,
    admin::repair::{self, Audit, RepairError, Target},
    replay::{Gaps, Replay, ReplayError, Selection},
};
use sea_orm::ConnectionTrait as _;
use uuid::Uuid;

use crate::{
    consumer::{
        fixture::{Broker, inbox_rows, parked, soon, until, within},
        shop::{Change, Gate, all, book, booked, end_leases, publish, raise, shop, unbook},
    },
    support::{Kind, TestDb, each_database},
};

macro_rules! billing {
    ($db:expr) => {
        Consumer::builder($db.conn.clone(), "billing").retries(soon()).on(book)
    };
}

/// Refuses the events of this number.
macro_rules! refusing {
    ($db:expr, $sequence:expr) => {
        Consumer::builder($db.conn.clone(), "billing").on(async |change: Change, delivery: Delivery, tx: &Tx| {
            if delivery.aggregate_sequence() == $sequence {
                return Err(HandlerError::from("no good"));
            }
            book(change, delivery, tx).await
        })
    };
}

async fn locked_by(db: &TestDb) -> Vec<String> {
    db.texts("SELECT locked_by FROM consumer_rebuild_locks WHERE locked_by IS NOT NULL").await
}

each_database! {
    async fn one_that_failed_is_resumed_and_clears_nothing_again(db: TestDb) {
        let (ids, live) = shop(&db, 3, 4).await;
        let resets = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&resets);
        let reset = async move |tx: &Tx| {
            counted.fetch_add(1, Ordering::SeqCst);
            unbook(tx).await
        };
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refusing!(db, 3), reset.clone());
        let id = replay.id();
        let failed = within(replay.run()).await.unwrap_err();
        assert!(matches!(&failed, ReplayError::Failed { event, .. } if event.aggregate_sequence == 3), "{failed:?}");
        assert_eq!(locked_by(&db).await, [id.to_string()]);
        // Live events are parked, and repairs wait.
        let consumer = billing!(db);
        let status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&live[11]).await;
        let last = &live[11].context;
        assert_eq!(parked(&db.conn, &last.aggregate_id).await.len(), 1);
        let audit = Audit { actor: "ada", reason: "twice" };
        let refused = repair::skip(&db.conn, Target::Consumer("billing"), last.event_id, audit).await.unwrap_err();
        assert!(matches!(refused, RepairError::BeingRebuilt { .. }), "{refused:?}");
        // Others are told who has the consumer.
        for refused in [
            Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run().await,
            Replay::redeliver(db.conn.clone(), Selection::all(), billing!(db)).run().await,
        ] {
            assert!(matches!(&refused, Err(ReplayError::RebuildInProgress(other)) if *other == id), "{refused:?}");
        }
        let outcome = within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), reset).run()).await.unwrap();
        assert_eq!((outcome.sent, resets.load(Ordering::SeqCst)), (12, 1));
        for id in &ids {
            let mut booked = booked(&db, *id).await;
            if id.to_string() == last.aggregate_id {
                // As it was delivered: its effects have not taken place before.
                assert_eq!(booked.pop().as_deref(), Some("live 4"));
                booked.push("replay 4".to_owned());
            }
            assert_eq!(booked, all("replay", 1..=4));
        }
        assert_eq!(locked_by(&db).await, [""; 0]);
        assert!(status.has_changed().unwrap());
        assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
    }
}

each_database! {
    async fn one_that_was_stopped_or_died_is_resumed(db: TestDb) {
        let (ids, _) = shop(&db, 3, 4).await;
        let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 2);
        let passes = gate.clone();
        let held = async move |change: Change, delivery: Delivery, tx: &Tx| {
            passes.pass(&delivery).await;
            book(change, delivery, tx).await
        };
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(held.clone());
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), consumer, unbook);
        let (id, stop_handle) = (replay.id(), replay.stop_handle());
        let running = tokio::spawn(replay.run());
        gate.wait_for_arrivals(1).await;
        if db.kind == Kind::MariaDb {
            stop_handle.stop();
            gate.open();
            assert!(within(running).await.unwrap().unwrap().was_stopped);
        } else {
            running.abort();
            assert!(running.await.unwrap_err().is_cancelled());
            gate.open();
            if db.kind == Kind::Postgres {
                let refused = Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run().await;
                assert!(matches!(refused, Err(ReplayError::AlreadyRunning(_))), "{refused:?}");
            }
            end_leases(&db).await;
        }
        let outcome = within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
        assert!(!outcome.was_stopped);
        for id in &ids {
            assert_eq!(booked(&db, *id).await, all("replay", 1..=4));
        }
        assert_eq!(inbox_rows(&db.conn).await, 12);
    }
}

each_database! {
    async fn one_that_came_to_its_end_and_could_not_say_so_clears_nothing(db: TestDb) {
        let (ids, _) = shop(&db, 2, 3).await;
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook);
        let id = replay.id();
        within(replay.run()).await.unwrap();
        db.run("UPDATE outbox_replays SET state = 'running'").await;
        end_leases(&db).await;
        let reset = async |_: &Tx| Err(HandlerError::from("it was over"));
        let resume = || Replay::resume_rebuild(db.conn.clone(), id, billing!(db), reset).run();
        assert!(!within(resume()).await.unwrap().was_stopped);
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
        // Nor if it still had the consumer when somebody looked; and then it is given back.
        db.run("UPDATE outbox_replays SET state = 'running'").await;
        db.run(&format!("INSERT INTO consumer_rebuilds (consumer_name, replay_id) VALUES ('billing', '{id}')")).await;
        end_leases(&db).await;
        assert!(!within(resume()).await.unwrap().was_stopped);
        assert_eq!(db.rows("consumer_rebuilds").await, 0);
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
        // Nor does it once another has come after it.
        within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
        db.run(&format!("UPDATE outbox_replays SET state = 'running' WHERE replay_id = '{id}'")).await;
        end_leases(&db).await;
        let refused = within(resume()).await;
        assert!(matches!(refused, Err(ReplayError::TakenOver(_))), "{refused:?}");
        assert_eq!(booked(&db, ids[1]).await, all("replay", 1..=3));
    }
}

each_database! {
    async fn another_may_take_its_place_if_it_covers_it(db: TestDb) {
        let (ids, _) = shop(&db, 2, 4).await;
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refusing!(db, 4), unbook);
        let former = replay.id();
        within(replay.run()).await.unwrap_err();
        let instead = |selection| {
            Replay::rebuild(db.conn.clone(), selection, billing!(db), unbook).replaces(former).run()
        };
        let narrow = within(instead(Selection::of("order"))).await;
        assert!(matches!(narrow, Err(ReplayError::NotCovered { .. })), "{narrow:?}");
        assert_eq!(locked_by(&db).await, [former.to_string()]);
        assert_eq!(within(instead(Selection::all())).await.unwrap().sent, 8);
        assert_eq!(locked_by(&db).await, [""; 0]);
        for id in &ids {
            assert_eq!(booked(&db, *id).await, all("replay", 1..=4));
        }
        let over = Replay::resume_rebuild(db.conn.clone(), former, billing!(db), unbook).run().await;
        assert!(matches!(over, Err(ReplayError::AlreadyCompleted(_))), "{over:?}");
    }
}

each_database! {
    async fn one_whose_place_could_not_be_taken_can_still_be_resumed(db: TestDb) {
        let (ids, _) = shop(&db, 2, 4).await;
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refusing!(db, 4), unbook);
        let former = replay.id();
        within(replay.run()).await.unwrap_err();
        db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{}' AND aggregate_sequence = 1", ids[0])).await;
        let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(former);
        let refused = within(second.run()).await;
        assert!(matches!(refused, Err(ReplayError::HistoryGap { .. })), "{refused:?}");
        let resumed = Replay::resume_rebuild(db.conn.clone(), former, billing!(db), unbook).gaps(Gaps::Accept);
        within(resumed.run()).await.unwrap();
        assert_eq!(locked_by(&db).await, [""; 0]);
    }
}

each_database! {
    async fn one_whose_place_was_taken_while_it_ran_changes_nothing_more(db: TestDb) {
        let (ids, _) = shop(&db, 2, 4).await;
        if db.kind == Kind::Sqlite {
            // A handler in work keeps all other writers out.
            return;
        }
        let gate = Gate::new(|delivery| delivery.aggregate_sequence() == 2);
        let passes = gate.clone();
        let consumer = Consumer::builder(db.conn.clone(), "billing").on(
            async move |change: Change, delivery: Delivery, tx: &Tx| {
                passes.pass(&delivery).await;
                book(change, delivery, tx).await
            },
        );
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), consumer, unbook);
        let former = replay.id();
        let running = tokio::spawn(replay.run());
        gate.wait_for_arrivals(1).await;
        end_leases(&db).await;
        let second = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).replaces(former);
        let second = tokio::spawn(second.run());
        db.until(&format!("SELECT count(*) FROM outbox_replays WHERE replay_id = '{former}' AND state = 'done'"), 1).await;
        gate.open();
        let lost = within(running).await.unwrap();
        assert!(matches!(lost, Err(ReplayError::TakenOver(_))), "{lost:?}");
        assert_eq!(within(second).await.unwrap().unwrap().sent, 8);
        for id in &ids {
            assert_eq!(booked(&db, *id).await, all("replay", 1..=4));
        }
    }
}

each_database! {
    async fn one_that_would_lose_something_is_refused(db: TestDb) {
        let (ids, live) = shop(&db, 1, 2).await;
        let id = ids[0].to_string();
        let partial = [
            (Selection::of("order").aggregate(&id), "aggregate"),
            (Selection::of("order").sequences(1, 2), "sequences"),
            (Selection::all().event_type("order.placed"), "event_type"),
            (Selection::all().recorded(chrono::DateTime::UNIX_EPOCH, chrono::Utc::now()), "recorded"),
        ];
        for (selection, name) in partial {
            let refused = Replay::rebuild(db.conn.clone(), selection, billing!(db), unbook).run().await;
            assert!(matches!(&refused, Err(ReplayError::PartialRebuild(condition)) if *condition == name), "{refused:?}");
        }
        let consumer = billing!(db);
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        broker.settle(&live[0]).await;
        let refused = Replay::rebuild(db.conn.clone(), Selection::of("invoice"), billing!(db), unbook).run().await;
        let Err(ReplayError::NotCovered { aggregate_type }) = &refused else { panic!("{refused:?}") };
        assert_eq!(aggregate_type, "order");
        // A reset that fails has cleared nothing, and the consumer goes on.
        let reset = async |tx: &Tx| {
            tx.execute_unprepared("DELETE FROM ledger").await?;
            Err(HandlerError::from("no such table"))
        };
        let refused = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), reset).run().await;
        assert!(matches!(refused, Err(ReplayError::Reset(_))), "{refused:?}");
        // Nor has one that hides that a statement failed.
        let reset = async |tx: &Tx| {
            let _ = tx.execute_unprepared("DELETE FROM no_such_table").await;
            Ok(())
        };
        let refused = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), reset).run().await;
        assert!(matches!(refused, Err(ReplayError::Reset(_))), "{refused:?}");
        assert_eq!(booked(&db, ids[0]).await, all("live", 1..=1));
        broker.settle(&live[1]).await;
        assert_eq!(booked(&db, ids[0]).await, all("live", 1..=2));
    }
}

each_database! {
    async fn a_hole_in_the_log_is_refused_or_passed_over(db: TestDb) {
        let (ids, _) = shop(&db, 2, 5).await;
        let hole = ids[1];
        db.run(&format!("DELETE FROM outbox_events WHERE aggregate_id = '{hole}' AND aggregate_sequence = 3")).await;
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook);
        let id = replay.id();
        let gap = within(replay.run()).await;
        let Err(ReplayError::HistoryGap { aggregate_id, expected: 3, found: Some(4), .. }) = &gap else { panic!("{gap:?}") };
        assert_eq!(*aggregate_id, hole.to_string());
        let replay = Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).gaps(Gaps::Accept);
        within(replay.run()).await.unwrap();
        let expected: Vec<String> = ["replay 1", "replay 2", "replay 4", "replay 5"].map(String::from).into();
        assert_eq!(booked(&db, hole).await, expected);
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=5));
    }
}

each_database! {
    async fn an_aggregate_whose_next_event_got_lost_meanwhile_waits_for_it(db: TestDb) {
        let (ids, _) = shop(&db, 1, 2).await;
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refusing!(db, 2), unbook);
        let id: Uuid = replay.id();
        within(replay.run()).await.unwrap_err();
        raise(&db.conn, ids[0], 3).await;
        raise(&db.conn, ids[0], 4).await;
        let more = publish(&db).await;
        let consumer = billing!(db).gap_alert_after(std::time::Duration::from_millis(50));
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        // The third stays away.
        broker.settle(&more[1]).await;
        within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
        until(&mut status, |status| status.overdue_gaps == 1).await;
        broker.settle(&more[0]).await;
        until(&mut status, |status| status.applied == 2).await;
        let mut expected = all("replay", 1..=2);
        expected.extend(all("live", 3..=4));
        assert_eq!(booked(&db, ids[0]).await, expected);
    }
}

each_database! {
    async fn a_number_that_was_given_twice_does_not_keep_the_log_out(db: TestDb) {
        let (ids, live) = shop(&db, 1, 3).await;
        let consumer = billing!(db);
        let mut status = consumer.status();
        let (mut broker, source) = Broker::new();
        tokio::spawn(consumer.run(source));
        for event in &live {
            broker.settle(event).await;
        }
        let mut twin = live[1].clone();
        twin.context.event_id = Uuid::now_v7();
        broker.settle(&twin).await;
        until(&mut status, |status| status.conflicts == 1).await;
        within(Replay::rebuild(db.conn.clone(), Selection::all(), billing!(db), unbook).run()).await.unwrap();
        // As before: the log's is applied, and what follows waits until somebody has looked at the other.
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=2));
        until(&mut status, |status| status.conflicts == 2).await;
        let audit = Audit { actor: "ada", reason: "restored" };
        repair::skip(&db.conn, Target::Consumer("billing"), twin.context.event_id, audit).await.unwrap();
        db.until("SELECT count(*) FROM consumer_parked", 0).await;
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=3));
    }
}

each_database! {
    async fn what_the_inbox_forgot_while_it_stood_still_is_not_applied_twice(db: TestDb) {
        let (ids, _) = shop(&db, 1, 4).await;
        let replay = Replay::rebuild(db.conn.clone(), Selection::all(), refusing!(db, 4), unbook);
        let id = replay.id();
        within(replay.run()).await.unwrap_err();
        // As if its process had died before it wrote down how far it was.
        db.run("UPDATE outbox_replays SET cursor_sequence = 1").await;
        db.run("DELETE FROM processed_events").await;
        within(Replay::resume_rebuild(db.conn.clone(), id, billing!(db), unbook).run()).await.unwrap();
        assert_eq!(booked(&db, ids[0]).await, all("replay", 1..=4));
        assert_eq!(db.count("SELECT count(*) FROM consumer_parked").await, 0);
    }
}
