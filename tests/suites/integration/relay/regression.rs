//! Regression tests for relay bugs.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope, RetryPolicy,
    aggregate::save_all,
    relay::RelayError,
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{
    Kind, TestDb,
    fixtures::{self, account::Account, order::Order, tally::Tally},
    proxy::Wiretap,
    publisher::{Failing, Gated, Recorder},
    relay::{fast_relay, lane_of, long_lease_relay, pending, save_orders},
};
use uuid::Uuid;

const NEVER: Duration = Duration::from_hours(1);

/// The second commit of each pair races with the read that the first one triggered.
#[databases(extended(sqlite, postgres, mariadb))]
async fn commit_during_read_triggers_another_read(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).lease(NEVER).poll_interval(NEVER, NEVER).start().await.unwrap();
    for pair in 1..=150 {
        Order::place(1).save(&db.conn).await.unwrap();
        Order::place(2).save(&db.conn).await.unwrap();
        recorder.wait_for(2 * pair).await;
    }
    relay.stop().await.unwrap();
}

#[databases(sqlite, postgres, mariadb)]
async fn save_all_wakes_relay_when_one_root_has_no_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).lease(NEVER).poll_interval(NEVER, NEVER).start().await.unwrap();
    for nth in 1..=5 {
        save_all(&mut [Order::draft(Uuid::now_v7(), 0), Order::place(1)], &db.conn).await.unwrap();
        recorder.wait_for(nth).await;
    }
    relay.stop().await.unwrap();
}

/// A restarted scan encounters rows that are already buffered.
#[databases(extended(sqlite, postgres, mariadb))]
async fn restarted_scan_publishes_no_duplicates(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut hot = Order::place(0);
    (1..1_500).for_each(|by| hot.raise(by));
    hot.save(&db.conn).await.unwrap();
    save_orders(&db, 300, 5).await;
    let recorder = Recorder::new();
    let relay = fast_relay(&db.conn, recorder.clone()).fetch_size(60).start().await.unwrap();
    let status = relay.status().wait_for(|status| status.published >= 3_000 && status.caught_up).await.unwrap().clone();
    assert_eq!((recorder.log().len(), status.published), (3_000, 3_000));
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn successes_in_same_lane_do_not_shorten_backoff(kind: Kind) {
    let db = TestDb::with_one_lane(kind).await;
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 1, 1).await[0].to_string();
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let count = tokio::sync::watch::Sender::new(0);
    let log = Arc::clone(&attempts);
    let counter = count.clone();
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: move |event: &Envelope| {
            if event.context.aggregate_id != bad {
                return Ok(());
            }
            log.lock().unwrap().push(Instant::now());
            counter.send_modify(|n| *n += 1);
            Err(PublishError::rejected_retryable("poison"))
        },
    };
    let relay = fast_relay(&db.conn, publisher.clone())
        .retries(RetryPolicy::default().backoff(Duration::from_millis(40), Duration::from_secs(10)))
        .start()
        .await
        .unwrap();
    let traffic = {
        let db = db.conn.clone();
        tokio::spawn(async move {
            loop {
                Order::place(1).save(&db).await.unwrap();
            }
        })
    };
    count.subscribe().wait_for(|n| *n >= 5).await.unwrap();
    traffic.abort();
    let attempts = attempts.lock().unwrap().clone();
    for (nth, pair) in attempts.windows(2).enumerate() {
        let wait = pair[1] - pair[0];
        assert!(wait >= Duration::from_millis(40 << nth), "{kind:?}: attempt {} came after {wait:?}", nth + 2);
    }
    assert!(!publisher.recorder.log().is_empty(), "other aggregates in the lane must make progress");
    drop(relay);
}

/// Blocked events must not fill the buffer and prevent reads of other lanes.
#[databases(extended(sqlite, postgres, mariadb))]
async fn poison_in_one_lane_does_not_starve_other_lanes(db: TestDb) {
    fixtures::create_tables(&db).await;
    let all = save_orders(&db, 200, 30).await;
    let lane = lane_of(&db, all[0]).await;
    let mut poison = std::collections::BTreeSet::new();
    for id in &all {
        if lane_of(&db, *id).await == lane {
            poison.insert(id.to_string());
        }
    }
    let rejected = poison.clone();
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: move |event: &Envelope| {
            if rejected.contains(&event.context.aggregate_id) { Err(PublishError::rejected("poison")) } else { Ok(()) }
        },
    };
    // The batch is smaller than the backlog of the rejected aggregates.
    let relay = fast_relay(&db.conn, publisher.clone()).fetch_size(20).start().await.unwrap();
    publisher.recorder.wait_for((all.len() - poison.len()) * 30).await;
    relay.status().wait_for(|status| status.quarantined == poison.len() as u64).await.unwrap();
    drop(relay);
}

#[stage(extended)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn full_aggregate_queue_is_not_rescanned_in_busy_loop() {
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    let mut hot = Order::place(0);
    (1..3_000).for_each(|by| hot.raise(by));
    save_all(std::slice::from_mut(&mut hot), &db.conn).await.unwrap();
    let (tap, pool) = Wiretap::on(&db).await;
    let gated = Gated::new();
    let relay = fast_relay(&pool, gated.clone())
        .publish_timeout(Duration::from_millis(400))
        .fetch_size(200)
        .start()
        .await
        .unwrap();
    // Three publish timeouts take about 1.5 s.
    gated.wait_for_arrivals(4).await;
    let reads = tap.take().iter().filter(|sql| sql.contains("CROSS JOIN LATERAL")).count();
    assert!(reads < 400, "{reads} reads while the aggregate queue was full");
    gated.let_through(10_000);
    gated.recorder.wait_for(3_000).await;
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn publisher_panic_counts_as_failed_publish(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 3).await[0].to_string();
    let calls = Arc::new(AtomicU32::new(0));
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: move |_: &Envelope| {
            assert!(calls.fetch_add(1, Ordering::SeqCst) != 1, "a bug in the publisher");
            Ok(())
        },
    };
    // Printing the backtrace can block for seconds, which would cause a database timeout with a short lease.
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    publisher.recorder.wait_for(3).await;
    assert_eq!(publisher.recorder.sequences(&id), [1, 2, 3]);
    let error = relay.status().borrow().last_error.clone().unwrap();
    assert!(error.contains("the publisher panicked: a bug in the publisher"), "{error}");
    relay.stop().await.unwrap();
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn closed_pool_stops_relay_with_closed_error(db: TestDb) {
    fixtures::create_tables(&db).await;
    let pool = db.connect().await;
    let recorder = Recorder::new();
    let relay = fast_relay(&pool, recorder.clone()).start().await.unwrap();
    save_orders(&db, 2, 2).await;
    recorder.wait_for(4).await;
    relay.status().wait_for(|status| status.caught_up).await.unwrap();
    pool.close().await.unwrap();
    relay.status().wait_for(|status| !status.running).await.unwrap();
    assert!(matches!(relay.stop().await, Err(RelayError::Closed(_))));
    // A new relay continues without losing events.
    save_orders(&db, 2, 2).await;
    let next = fast_relay(&db.conn, recorder.clone().boxed()).start().await.unwrap();
    recorder.wait_for(8).await;
    db.until("SELECT count(*) FROM outbox_pending", 0).await;
    next.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn maximum_retry_after_does_not_stop_relay(db: TestDb) {
    fixtures::create_tables(&db).await;
    let bad = save_orders(&db, 1, 2).await[0].to_string();
    let decide = move |event: &Envelope| {
        let is_bad = event.context.aggregate_id == bad;
        if is_bad { Err(PublishError::rejected_retryable("quota").retry_after(Duration::MAX)) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    db.until("SELECT count(*) FROM outbox_holds WHERE state = 'retrying'", 1).await;
    save_orders(&db, 3, 2).await;
    publisher.recorder.wait_for(6).await;
    relay.stop().await.unwrap();
}

/// A publisher that does its work before returning a future, and panics on the first call.
struct EagerPublisher {
    recorder: Recorder,
    should_panic: AtomicBool,
}

impl Publisher for EagerPublisher {
    fn publish(&self, event: &Envelope) -> impl Future<Output = Result<(), PublishError>> + Send {
        assert!(!self.should_panic.swap(false, Ordering::SeqCst), "panic before returning a future");
        self.recorder.record(event);
        std::future::ready(Ok(()))
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn synchronous_publisher_panic_counts_as_failed_publish(db: TestDb) {
    fixtures::create_tables(&db).await;
    let id = save_orders(&db, 1, 3).await[0].to_string();
    let recorder = Recorder::new();
    let publisher = EagerPublisher { recorder: recorder.clone(), should_panic: AtomicBool::new(true) };
    let relay = fast_relay(&db.conn, publisher).start().await.unwrap();
    recorder.wait_for(3).await;
    assert_eq!(recorder.sequences(&id), [1, 2, 3]);
    relay.stop().await.unwrap();
}

/// The predecessor check must match the aggregate type as well as the ID and sequence.
#[databases(sqlite, extended(postgres, mariadb))]
async fn hold_does_not_block_other_aggregate_type_with_same_id(db: TestDb) {
    let db = TestDb::with_one_lane(db.kind).await;
    fixtures::create_tables(&db).await;
    let decide = |event: &Envelope| {
        if event.context.aggregate_type == "tally" { Err(PublishError::rejected("no")) } else { Ok(()) }
    };
    let publisher = Failing { recorder: Recorder::new(), decide };
    let relay = fast_relay(&db.conn, publisher.clone()).start().await.unwrap();
    Tally::open(7, 1).save(&db.conn).await.unwrap();
    relay.status().wait_for(|status| status.quarantined == 1).await.unwrap();
    let mut account = Account::open(7);
    for nth in 1..=4 {
        account.credit(nth);
        account.save(&db.conn).await.unwrap();
        let sent = tokio::time::timeout(Duration::from_secs(20), publisher.recorder.wait_for(nth.try_into().unwrap()));
        sent.await.unwrap_or_else(|_| panic!("event {nth} is blocked by another aggregate"));
    }
    relay.stop().await.unwrap();
}
