//! A rejected event holds its own aggregate, preserving order, while other aggregates continue.

use std::{
    collections::HashMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use outbox_runtime::{
    Envelope, RetryPolicy,
    admin::repair::{self, Change, EventRepair, Target},
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{
    Failed, Kind, RETRY, TestDb,
    fixtures::{self, order::Order},
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};
use tokio::sync::watch;

/// Returns a publisher that rejects all events of aggregate `bad` while `is_failing` is set.
fn rejecting(
    bad: &str,
    is_failing: &Arc<AtomicBool>,
    permanent: bool,
) -> Failing<impl Fn(&Envelope) -> Result<(), PublishError> + Clone + use<>> {
    let bad = bad.to_owned();
    let is_failing = Arc::clone(is_failing);
    Failing {
        recorder: Recorder::new(),
        decide: move |event: &Envelope| match (
            event.context.aggregate_id == bad && is_failing.load(Ordering::SeqCst),
            permanent,
        ) {
            (false, _) => Ok(()),
            (true, true) => Err(PublishError::rejected("poison")),
            (true, false) => Err(PublishError::rejected_retryable("poison")),
        },
    }
}

async fn event_states(db: &TestDb, id: &str) -> Vec<String> {
    db.texts(&format!("SELECT state FROM outbox_status WHERE aggregate_id = '{id}' ORDER BY aggregate_sequence")).await
}

#[databases(sqlite, postgres, mariadb)]
async fn failing_event_is_quarantined_and_blocks_later_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 10, 4).await;
    let bad = ids[0].to_string();
    let is_failing = Arc::new(AtomicBool::new(true));
    let publisher = rejecting(&bad, &is_failing, false);
    let relay = fast_relay(&db.conn, publisher.clone())
        .retries(RetryPolicy::default().max_attempts(3).backoff(Duration::from_millis(5), Duration::from_millis(20)))
        .start()
        .await
        .unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let hold = format!("sequence_id = '{bad}' AND aggregate_sequence = 1 AND attempt_count = 3");
    let head = format!("SELECT CAST(event_id AS text) FROM outbox_holds WHERE {hold} AND last_error LIKE '%poison%'");
    let event_id = db.texts(&head).await[0].parse().unwrap();
    publisher.recorder.wait_for(36).await;
    let mut status = relay.status();
    status.wait_for(|status| status.published == 36 && status.caught_up).await.unwrap();
    assert_eq!((status.borrow().quarantined, status.borrow().rejected), (1, 3));
    assert_eq!(event_states(&db, &bad).await, ["quarantined", "parked", "parked", "parked"]);
    // A new event of the held aggregate is blocked too, while that of another aggregate is published.
    outbox_runtime::transact(&db.conn, async |tx| {
        for id in [ids[0], ids[1]] {
            let mut order = Order::load(tx, id).await?;
            order.raise(9);
            order.save(tx).await?;
        }
        Ok::<_, Failed>(())
    })
    .await
    .unwrap();
    publisher.recorder.wait_for(37).await;
    is_failing.store(false, Ordering::SeqCst);
    EventRepair::new(Target::Outbox, event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    publisher.recorder.wait_for(42).await;
    assert_eq!(publisher.recorder.sequences(&bad), [1, 2, 3, 4, 5]);
    status.wait_for(|status| status.published == 42).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
    assert_eq!(status.borrow().quarantined, 1);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn attempt_count_survives_relay_restarts(db: TestDb) {
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 1, 2).await[0].to_string();
    let attempts = watch::Sender::new(0);
    let count = attempts.clone();
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: move |_: &Envelope| {
            count.send_modify(|n| *n += 1);
            Err(PublishError::rejected_retryable("poison"))
        },
    };
    // Long enough to stop a relay between two attempts.
    let pause = Duration::from_millis(300);
    let policy = RetryPolicy::default().max_attempts(6).backoff(pause, pause);
    let mut relays = Vec::new();
    for nth in 1..=3 {
        let relay = long_lease_relay(&db.conn, publisher.clone()).retries(policy.clone()).start().await.unwrap();
        attempts.subscribe().wait_for(|attempts| *attempts >= nth * 2 - 1).await.unwrap();
        if nth == 3 {
            relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
            relays.push(relay);
        } else {
            relay.stop().await.unwrap();
        }
    }
    assert_eq!(*attempts.borrow(), 6);
    assert_eq!(event_states(&db, &bad).await, ["quarantined", "parked"]);
    assert_eq!(db.count("SELECT CAST(attempt_count AS bigint) FROM outbox_holds").await, 6);
    drop(relays);
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn held_backlog_is_released_in_order_during_concurrent_saves(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut hot = Order::place(0);
    (1..1_500).for_each(|by| hot.raise(by));
    let saved = outbox_runtime::aggregate::save_all(std::slice::from_mut(&mut hot), &db.conn).await.unwrap();
    let id = saved[0].id;
    let is_failing = Arc::new(AtomicBool::new(true));
    let publisher = rejecting(&id.to_string(), &is_failing, true);
    let relay = long_lease_relay(&db.conn, publisher.clone()).fetch_size(200).start().await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let head = repair::list(&db.conn, Target::Outbox, None, 10).await.unwrap().remove(0);
    let conn = db.conn.clone();
    let stop = watch::Sender::new(false);
    let stopped = stop.subscribe();
    let emitting = tokio::spawn(async move {
        let mut emitted = 0;
        while !*stopped.borrow() {
            outbox_runtime::transact(&conn, async |tx| {
                let mut order = Order::load(tx, id).await?;
                order.raise(1);
                order.save(tx).await?;
                Ok::<_, Failed>(())
            })
            .await
            .unwrap();
            emitted += 1;
        }
        emitted
    });
    is_failing.store(false, Ordering::SeqCst);
    EventRepair::new(Target::Outbox, head.event_id, Change::Retry).apply(&db.conn, RETRY).await.unwrap();
    publisher.recorder.wait_for(1_500).await;
    stop.send_replace(true);
    let total = 1_500 + emitting.await.unwrap();
    publisher.recorder.wait_for(total).await;
    let expected: Vec<i64> = (1..=i64::try_from(total).unwrap()).collect();
    assert_eq!(publisher.recorder.sequences(&id.to_string()), expected);
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}

#[databases(sqlite, postgres, extended(mariadb))]
async fn rejection_after_lane_takeover_creates_no_hold(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 1, 2).await;
    let gated = Gated::new();
    let publisher = RejectAfterGate(gated.clone());
    let relay = fast_relay(&db.conn, publisher).start().await.unwrap();
    gated.wait_for_arrivals(1).await;
    db.run("UPDATE outbox_lanes SET fence = fence + 1, claimed_by = 'another'").await;
    gated.let_through(1);
    relay.status().wait_for(|status| status.lost_lanes > 0).await.unwrap();
    assert_eq!(db.rows("outbox_holds").await, 0);
    assert_eq!(db.count("SELECT count(*) FROM outbox_pending WHERE held").await, 0);
    drop(relay);
}

/// A publisher that rejects each event once the gate lets it through.
struct RejectAfterGate(Gated);
impl Publisher for RejectAfterGate {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.0.publish(event).await?;
        Err(PublishError::rejected("poison"))
    }

    fn destination(&self) -> Destination {
        self.0.destination()
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn successor_resumes_holds_of_dropped_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 20, 5).await;
    let attempts: Arc<Mutex<HashMap<(String, i64), u32>>> = Arc::default();
    let publisher = Failing {
        recorder: Recorder::new(),
        // Everything is rejected twice.
        decide: move |event: &Envelope| {
            let mut attempts = attempts.lock().unwrap();
            let nth =
                attempts.entry((event.context.aggregate_id.clone(), event.context.aggregate_sequence)).or_default();
            *nth += 1;
            if *nth <= 2 { Err(PublishError::rejected_retryable("not yet")) } else { Ok(()) }
        },
    };
    for target in [5, 30, 60, 100] {
        let relay = fast_relay(&db.conn, publisher.clone())
            .lease(Duration::from_millis(300))
            .publish_timeout(Duration::from_millis(100))
            .start()
            .await
            .unwrap();
        publisher.recorder.wait_for(target).await;
        // Simulate a crash.
        drop(relay);
    }
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    let mut ids_seen = publisher.recorder.ids();
    loop {
        let seen: std::collections::HashSet<_> = ids_seen.iter().collect();
        if seen.len() == 100 {
            break;
        }
        publisher.recorder.wait_for(ids_seen.len() + 1).await;
        ids_seen = publisher.recorder.ids();
    }
    // The last hold is deleted only after the last event is acknowledged.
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

#[databases(sqlite, postgres, extended(mariadb))]
async fn held_rows_without_hold_are_released(kind: Kind) {
    let db = TestDb::new(kind).await;
    fixtures::create_tables(&db).await;
    save_orders(&db, 5, 2).await;
    db.run("UPDATE outbox_pending SET held = true").await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(10).await;
    relay.stop().await.unwrap();
}
