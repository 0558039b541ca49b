//! Rejected events: their aggregate waits, others do not, and order survives.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Envelope, PoisonPolicy, PublishError, Publisher, RetryPolicy, SKIPPED_EVENT,
    admin::repair::{self, Target},
};
use tokio::sync::{mpsc, watch};

use super::{orders, patient, pending, quick};
use crate::{
    fixtures,
    fixtures::order::Order,
    support::{
        TestDb, each_database,
        publisher::{Failing, Gated, Recorder},
    },
};

/// Refuses everything of one aggregate while `is_bad`.
fn refusing(
    bad: &str,
    is_bad: &Arc<AtomicBool>,
    for_good: bool,
) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
    let (bad, is_bad) = (bad.to_owned(), Arc::clone(is_bad));
    Failing {
        recorder: Recorder::new(),
        judge: move |event: &Envelope| match (
            event.context.aggregate_id == bad && is_bad.load(Ordering::SeqCst),
            for_good,
        ) {
            (false, _) => Ok(()),
            (true, true) => Err(PublishError::rejected("poison")),
            (true, false) => Err(PublishError::rejected_retryable("poison")),
        },
    }
}

async fn state_of(db: &TestDb, id: &str) -> Vec<String> {
    db.texts(&format!("SELECT state FROM outbox_status WHERE aggregate_id = '{id}' ORDER BY aggregate_sequence")).await
}

each_database! {
    async fn p2_a_head_that_keeps_failing_is_quarantined_and_its_followers_wait(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 10, 4).await;
        let bad = ids[0].to_string();
        let is_bad = Arc::new(AtomicBool::new(true));
        let publisher = refusing(&bad, &is_bad, false);
        let (alarms, mut alarmed) = mpsc::unbounded_channel();
        let relay = quick(&db.conn, publisher.clone())
            .retries(RetryPolicy::default().max_attempts(3).delays(Duration::from_millis(5), Duration::from_millis(20)))
            .on_quarantine(move |event| drop(alarms.send(event.clone())))
            .start()
            .await
            .unwrap();
        let alarm = alarmed.recv().await.unwrap();
        assert_eq!((alarm.aggregate_id.as_str(), alarm.aggregate_sequence, alarm.attempts), (bad.as_str(), 1, 3));
        assert!(alarm.error.contains("poison"), "{alarm:?}");
        publisher.recorder.wait_for(36).await;
        let mut status = relay.status();
        status.wait_for(|status| status.published == 36 && status.caught_up).await.unwrap();
        assert_eq!((status.borrow().quarantined, status.borrow().rejected), (1, 3));
        assert_eq!(state_of(&db, &bad).await, ["quarantined", "waiting", "waiting", "waiting"]);
        // New ones of it wait, too; others go on.
        outbox_runtime::transact(&db.conn, outbox_runtime::TxPolicy::default(), async |tx| {
            for id in [ids[0], ids[1]] {
                let mut order = Order::load(tx, id).await?;
                order.raise(9);
                order.save(tx).await?;
            }
            Ok::<_, crate::support::Failed>(())
        })
        .await
        .unwrap();
        publisher.recorder.wait_for(37).await;
        is_bad.store(false, Ordering::SeqCst);
        repair::retry(&db.conn, Target::Outbox, alarm.event_id).await.unwrap();
        publisher.recorder.wait_for(42).await;
        assert_eq!(publisher.recorder.sequences(&bad), [1, 2, 3, 4, 5]);
        status.wait_for(|status| status.published == 42).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 0);
        assert!(alarmed.try_recv().is_err(), "told once");
    }
}

each_database! {
    async fn attempts_do_not_depend_on_the_number_of_relays(db: TestDb) {
        fixtures::create_tables(&db).await;
        let bad = orders(&db, 1, 2).await[0].to_string();
        let tries = watch::Sender::new(0);
        let count = tries.clone();
        let publisher = Failing {
            recorder: Recorder::new(),
            judge: move |_: &Envelope| {
                count.send_modify(|n| *n += 1);
                Err(PublishError::rejected_retryable("poison"))
            },
        };
        // Long enough to stop a relay between two of them.
        let pause = Duration::from_millis(300);
        let policy = RetryPolicy::default().max_attempts(6).delays(pause, pause);
        let mut relays = Vec::new();
        for nth in 1..=3 {
            let relay = patient(&db.conn, publisher.clone()).retries(policy).start().await.unwrap();
            tries.subscribe().wait_for(|tries| *tries >= nth * 2 - 1).await.unwrap();
            if nth == 3 {
                relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
                relays.push(relay);
            } else {
                relay.stop().await.unwrap();
            }
        }
        assert_eq!(*tries.borrow(), 6);
        assert_eq!(state_of(&db, &bad).await, ["quarantined", "waiting"]);
        assert_eq!(db.count("SELECT CAST(attempt_count AS bigint) FROM outbox_holds").await, 6);
        drop(relays);
    }
}

each_database! {
    async fn a_skipped_event_leaves_a_marker_and_its_aggregate_goes_on(db: TestDb) {
        fixtures::create_tables(&db).await;
        let id = orders(&db, 1, 3).await[0].to_string();
        let publisher = Failing {
            recorder: Recorder::new(),
            judge: |event: &Envelope| match event.context.aggregate_sequence {
                2 if event.event_type != SKIPPED_EVENT => Err(PublishError::rejected("too large")),
                _ => Ok(()),
            },
        };
        let relay = patient(&db.conn, publisher.clone()).poison(PoisonPolicy::Skip).start().await.unwrap();
        publisher.recorder.wait_for(3).await;
        relay.stop().await.unwrap();
        let log = publisher.recorder.log();
        assert_eq!(publisher.recorder.sequences(&id), [1, 2, 3]);
        assert_eq!(log[1].event_type, SKIPPED_EVENT);
        assert_eq!(log[1].payload["event_type"], "order.raised");
        assert!(log[1].payload["reason"].as_str().unwrap().contains("too large"));
        let stored = db.texts("SELECT event_type FROM outbox_events WHERE aggregate_sequence = 2").await;
        assert_eq!(stored, ["order.raised"], "the log keeps the event");
        assert_eq!(db.texts("SELECT kind FROM outbox_repairs").await, ["skip"]);
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    async fn an_event_is_tried_for_ever_where_that_is_wanted(db: TestDb) {
        fixtures::create_tables(&db).await;
        let id = orders(&db, 1, 2).await[0].to_string();
        let tries = Arc::new(Mutex::new(0));
        let publisher = Failing {
            recorder: Recorder::new(),
            judge: move |_: &Envelope| {
                let mut tries = tries.lock().unwrap();
                *tries += 1;
                if *tries < 12 { Err(PublishError::rejected("no")) } else { Ok(()) }
            },
        };
        let relay = quick(&db.conn, publisher.clone())
            .retries(RetryPolicy::default().max_attempts(2).delays(Duration::from_millis(5), Duration::from_millis(20)))
            .poison(PoisonPolicy::RetryForever)
            .start()
            .await
            .unwrap();
        publisher.recorder.wait_for(2).await;
        assert_eq!(publisher.recorder.sequences(&id), [1, 2]);
        assert_eq!(relay.status().borrow().quarantined, 0);
        relay.stop().await.unwrap();
    }
}

each_database! {
    /// Held and released while new events of the same aggregate keep coming.
    async fn a_long_line_is_let_go_in_order_under_constant_emission(db: TestDb) {
        fixtures::create_tables(&db).await;
        let mut hot = Order::place(0);
        (1..1_500).for_each(|by| hot.raise(by));
        let saved = outbox_runtime::save_all(std::slice::from_mut(&mut hot), &db.conn).await.unwrap();
        let id = saved[0].id;
        let is_bad = Arc::new(AtomicBool::new(true));
        let publisher = refusing(&id.to_string(), &is_bad, true);
        let relay = patient(&db.conn, publisher.clone()).batch(200).start().await.unwrap();
        relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
        let head = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap().remove(0);
        let (conn, stop) = (db.conn.clone(), watch::Sender::new(false));
        let stopped = stop.subscribe();
        let emitting = tokio::spawn(async move {
            let mut emitted = 0;
            while !*stopped.borrow() {
                outbox_runtime::transact(&conn, outbox_runtime::TxPolicy::default(), async |tx| {
                    let mut order = Order::load(tx, id).await?;
                    order.raise(1);
                    order.save(tx).await?;
                    Ok::<_, crate::support::Failed>(())
                })
                .await
                .unwrap();
                emitted += 1;
            }
            emitted
        });
        is_bad.store(false, Ordering::SeqCst);
        repair::retry(&db.conn, Target::Outbox, head.event_id).await.unwrap();
        publisher.recorder.wait_for(1_500).await;
        stop.send_replace(true);
        let total = 1_500 + emitting.await.unwrap();
        publisher.recorder.wait_for(total).await;
        let expected: Vec<i64> = (1..=i64::try_from(total).unwrap()).collect();
        assert_eq!(publisher.recorder.sequences(&id.to_string()), expected);
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

each_database! {
    /// The answer of a relay that has lost the lane meanwhile neither holds nor quarantines anything.
    async fn a_stale_relay_holds_nothing(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 1, 2).await;
        let gated = Gated::new();
        let rejects = Rejects(gated.clone());
        let relay = quick(&db.conn, rejects).start().await.unwrap();
        gated.wait_for_arrivals(1).await;
        db.run("UPDATE outbox_lanes SET fence = fence + 1, claimed_by = 'another'").await;
        gated.let_through(1);
        relay.status().wait_for(|status| status.lost_lanes > 0).await.unwrap();
        assert_eq!(db.rows("outbox_holds").await, 0);
        assert_eq!(db.count("SELECT count(*) FROM outbox_pending WHERE held").await, 0);
        drop(relay);
    }
}

/// Rejects what has passed the gate.
struct Rejects(Gated);
impl Publisher for Rejects {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await?;
        Err(PublishError::rejected("poison"))
    }
}

each_database! {
    /// A relay that dies between a publish and what follows leaves holds that the next one goes on with.
    async fn holds_are_taken_over(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 20, 5).await;
        let tries: Arc<Mutex<HashMap<(String, i64), u32>>> = Arc::default();
        let publisher = Failing {
            recorder: Recorder::new(),
            // Everything is rejected twice.
            judge: move |event: &Envelope| {
                let mut tries = tries.lock().unwrap();
                let nth = tries.entry((event.context.aggregate_id.clone(), event.context.aggregate_sequence)).or_default();
                *nth += 1;
                if *nth <= 2 { Err(PublishError::rejected_retryable("not yet")) } else { Ok(()) }
            },
        };
        for target in [5, 30, 60, 100] {
            let relay = quick(&db.conn, publisher.clone())
                .lease(Duration::from_millis(300))
                .publish_timeout(Duration::from_millis(100))
                .start()
                .await
                .unwrap();
            publisher.recorder.wait_for(target).await;
            // Without a word to anybody.
            drop(relay);
        }
        let relay = quick(&db.conn, publisher.clone()).start().await.unwrap();
        let mut ids_seen = publisher.recorder.ids();
        loop {
            let seen: std::collections::HashSet<_> = ids_seen.iter().collect();
            if seen.len() == 100 {
                break;
            }
            publisher.recorder.wait_for(ids_seen.len() + 1).await;
            ids_seen = publisher.recorder.ids();
        }
        // The last hold ends after the last event is taken.
        db.until("SELECT count(*) FROM outbox_holds", 0).await;
        relay.stop().await.unwrap();
        for id in ids {
            let mut first: Vec<i64> = Vec::new();
            for sequence in publisher.recorder.sequences(&id.to_string()) {
                if !first.contains(&sequence) {
                    first.push(sequence);
                }
            }
            assert_eq!(first, [1, 2, 3, 4, 5]);
        }
        assert_eq!(db.rows("outbox_holds").await, 0);
    }
}

each_database! {
    async fn rows_flagged_by_hand_are_freed(kind: Kind) {
        let db = TestDb::new(kind).await;
        fixtures::create_tables(&db).await;
        orders(&db, 5, 2).await;
        db.run("UPDATE outbox_pending SET held = true").await;
        let recorder = Recorder::new();
        let relay = quick(&db.conn, recorder.clone()).start().await.unwrap();
        recorder.wait_for(10).await;
        relay.stop().await.unwrap();
    }
}
