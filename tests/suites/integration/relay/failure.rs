//! Publisher and database failures neither lose nor reorder events.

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
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, order::Order},
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};

#[databases(sqlite, postgres, mariadb)]
async fn later_event_does_not_overtake_failed_event(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 20, 5).await;
    let counts: Arc<Mutex<HashMap<(String, i64), u32>>> = Arc::default();
    let seen = Arc::clone(&counts);
    let attempts: Arc<Mutex<Vec<(String, i64)>>> = Arc::default();
    let tried = Arc::clone(&attempts);
    let publisher = Failing {
        recorder: Recorder::new(),
        // Events with an even sequence fail twice: first as unavailable, then as rejected.
        decide: move |event: &Envelope| {
            let key = (event.context.aggregate_id.clone(), event.context.aggregate_sequence);
            tried.lock().unwrap().push(key.clone());
            let mut counts = seen.lock().unwrap();
            let nth = counts.entry(key.clone()).or_default();
            *nth += 1;
            match (key.1 % 2, *nth) {
                (0, 1) => Err(PublishError::unavailable("down")),
                (0, 2) => Err(PublishError::rejected_retryable("not now")),
                _ => Ok(()),
            }
        },
    };
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    publisher.recorder.wait_for(100).await;
    for id in ids {
        let id = id.to_string();
        assert_eq!(publisher.recorder.sequences(&id), [1, 2, 3, 4, 5]);
        let tried: Vec<i64> = attempts
            .lock()
            .unwrap()
            .iter()
            .filter(|(aggregate_id, _)| *aggregate_id == id)
            .map(|(_, sequence)| *sequence)
            .collect();
        assert_eq!(tried, [1, 2, 2, 2, 3, 4, 4, 4, 5]);
    }
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn failing_event_holds_only_its_aggregate(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 60, 2).await;
    let bad = ids[0].to_string();
    let recovered = Arc::new(AtomicBool::new(false));
    let has_recovered = Arc::clone(&recovered);
    let failing_id = bad.clone();
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: move |event: &Envelope| {
            if event.context.aggregate_id == failing_id && !has_recovered.load(Ordering::SeqCst) {
                Err(PublishError::rejected_retryable("poison"))
            } else {
                Ok(())
            }
        },
    };
    let relay = long_lease_relay(&db.conn, publisher.clone())
        .retries(
            RetryPolicy::default().max_attempts(1_000).backoff(Duration::from_millis(10), Duration::from_millis(100)),
        )
        .start()
        .await
        .unwrap();
    publisher.recorder.wait_for(118).await;
    let status = relay.status().wait_for(|status| status.last_error.is_some()).await.unwrap().clone();
    assert!(status.last_error.unwrap().contains("poison"));
    assert!(publisher.recorder.sequences(&bad).is_empty());
    recovered.store(true, Ordering::SeqCst);
    publisher.recorder.wait_for(120).await;
    assert_eq!(publisher.recorder.sequences(&bad), [1, 2]);
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn hanging_publish_times_out_and_is_retried(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 2).await[0].to_string();
    let gated = Gated::new();
    let relay = fast_relay(&db.conn, gated.clone()).publish_timeout(Duration::from_millis(50)).start().await.unwrap();
    gated.wait_for_arrivals(3).await;
    assert!(relay.status().borrow().last_error.as_deref().unwrap().contains("no acknowledgement within 50 ms"));
    gated.let_through(2);
    gated.recorder.wait_for(2).await;
    assert_eq!(gated.recorder.sequences(&id), [1, 2]);
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn relay_recovers_from_database_errors(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    save_orders(&db, 5, 2).await;
    recorder.wait_for(10).await;
    db.run("ALTER TABLE outbox_lanes RENAME TO hidden_lanes").await;
    db.run("ALTER TABLE outbox_pending RENAME TO hidden_pending").await;
    let mut status = relay.status();
    status.wait_for(|status| status.last_error.as_deref().is_some_and(|e| e.contains("renew leases"))).await.unwrap();
    status.wait_for(|status| status.last_error.as_deref().is_some_and(|e| e.contains("read"))).await.unwrap();
    db.run("ALTER TABLE hidden_lanes RENAME TO outbox_lanes").await;
    db.run("ALTER TABLE hidden_pending RENAME TO outbox_pending").await;
    save_orders(&db, 5, 2).await;
    recorder.wait_for(20).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn relay_reconnects_after_connections_are_terminated() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let pool = db.connect().await;
    let relay = fast_relay(&pool, recorder.clone()).start().await.unwrap();
    for round in 1..=5 {
        save_orders(&db, 4, 3).await;
        db.count(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE datname = current_database() \
             AND pid <> pg_backend_pid()",
        )
        .await;
        recorder.wait_for(round * 12).await;
    }
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[databases(sqlite, postgres, mariadb)]
async fn orphaned_pending_row_is_reported_and_blocks_nothing(db: TestDb) {
    fixtures::create_tables(&db).await;
    db.run(
        "INSERT INTO outbox_pending (lane, event_id) SELECT lane, '00000000-0000-7000-8000-000000000001' \
         FROM outbox_lanes WHERE lane = 7",
    )
    .await;
    save_orders(&db, 100, 2).await;
    let recorder = Recorder::new();
    let relay = long_lease_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(200).await;
    let status = relay.status().wait_for(|status| status.last_error.is_some()).await.unwrap().clone();
    assert!(status.last_error.unwrap().contains("event is missing from the log"));
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 1, "the orphaned row must be kept");
}

#[databases(sqlite, postgres, mariadb)]
async fn undecodable_event_holds_only_its_aggregate(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 30, 3).await;
    let bad = ids[3];
    db.run(&format!(
        "UPDATE outbox_events SET headers = '[1]' WHERE aggregate_id = '{bad}' AND aggregate_sequence = 2"
    ))
    .await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).start().await.unwrap();
    recorder.wait_for(88).await;
    assert_eq!(recorder.sequences(&bad.to_string()), [1]);
    db.run(&format!(
        "UPDATE outbox_events SET headers = '{{}}' WHERE aggregate_id = '{bad}' AND aggregate_sequence = 2"
    ))
    .await;
    recorder.wait_for(90).await;
    assert_eq!(recorder.sequences(&bad.to_string()), [1, 2, 3]);
    relay.stop().await.unwrap();
}

/// A publisher that tracks the current and peak number of concurrent calls.
#[derive(Clone, Default)]
struct ConcurrencyCounter(Arc<Mutex<(usize, usize)>>);

impl Publisher for ConcurrencyCounter {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        struct Guard(ConcurrencyCounter);
        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.0.lock().unwrap().0 -= 1;
            }
        }
        {
            let mut counter = self.0.lock().unwrap();
            counter.0 += 1;
            counter.1 = counter.1.max(counter.0);
        }
        let _guard = Guard(self.clone());
        tokio::task::yield_now().await;
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

#[databases(sqlite, postgres, mariadb)]
async fn max_in_flight_limits_concurrent_publishes(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 100, 2).await;
    let counter = ConcurrencyCounter::default();
    let relay = fast_relay(&db.conn, counter.clone()).max_in_flight(7).start().await.unwrap();
    relay.status().wait_for(|status| status.published >= 200).await.unwrap();
    relay.stop().await.unwrap();
    let (current, peak) = *counter.0.lock().unwrap();
    assert_eq!((current, peak), (0, 7));
}

#[databases(sqlite, postgres, mariadb)]
async fn unavailable_broker_is_retried_with_backoff(db: TestDb) {
    fixtures::create_tables(&db).await;
    Order::place(1).save(&db.conn).await.unwrap();
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&attempts);
    let calls = tokio::sync::watch::Sender::new(0);
    let count = calls.clone();
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: move |_: &Envelope| {
            log.lock().unwrap().push(std::time::Instant::now());
            count.send_modify(|n| *n += 1);
            Err(PublishError::unavailable("down"))
        },
    };
    let relay = fast_relay(&db.conn, publisher)
        .backoff(Duration::from_millis(50), Duration::from_mins(1))
        .start()
        .await
        .unwrap();
    calls.subscribe().wait_for(|n| *n >= 4).await.unwrap();
    let attempts = attempts.lock().unwrap().clone();
    let delays: Vec<Duration> = attempts.windows(2).map(|pair| pair[1] - pair[0]).collect();
    for (nth, delay) in delays.iter().enumerate() {
        assert!(*delay >= Duration::from_millis(50 << nth), "attempt {} came after {delay:?}", nth + 2);
    }
    drop(relay);
}
