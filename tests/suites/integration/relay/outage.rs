//! A broker outage pauses the relay without counting attempts or creating holds.

use std::{
    collections::HashSet,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope,
    admin::repair::{self, RepairFilter, Target},
    aggregate::save_all,
    transport::{Destination, PublishError, Publisher},
};
use outbox_test_support::{
    RETRY, TestDb,
    fixtures::{self, tally::Tally},
    publisher::{Failing, Recorder},
    relay::{fast_relay, long_lease_relay, pending, save_orders},
};
use uuid::Uuid;

/// A publisher that is unavailable while `is_down` is set.
#[derive(Clone)]
pub struct Outage {
    pub recorder: Recorder,
    pub is_down: Arc<AtomicBool>,
    /// The time of each failed call.
    failed_calls: tokio::sync::watch::Sender<Vec<Instant>>,
}

impl Outage {
    pub fn new() -> Self {
        Self {
            recorder: Recorder::new(),
            is_down: Arc::new(AtomicBool::new(true)),
            failed_calls: tokio::sync::watch::Sender::default(),
        }
    }
}

impl Publisher for Outage {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.is_down.load(Ordering::SeqCst) {
            self.failed_calls.send_modify(|calls| calls.push(Instant::now()));
            return Err(PublishError::unavailable("connection refused"));
        }
        self.recorder.record(event);
        Ok(())
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

#[databases(extended(sqlite, postgres, mariadb))]
async fn outage_creates_no_holds_and_recovers_automatically(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 300, 3).await;
    let outage = Outage::new();
    let pause = Duration::from_millis(200);
    let relay = fast_relay(&db.conn, outage.clone()).backoff(pause, pause * 2).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.broker_unavailable).await.unwrap();
    let baseline = outage.failed_calls.borrow().len();
    let calls = outage.failed_calls.subscribe().wait_for(|calls| calls.len() >= baseline + 4).await.unwrap().clone();
    // After the initial 256 concurrent publishes, there is at most one probe per backoff interval.
    for (probes, call) in (1..).zip(calls.iter().skip(256)) {
        let after = call.duration_since(calls[0]);
        assert!(after >= pause * probes, "{} calls after {after:?}", 256 + probes);
    }
    assert_eq!((db.rows("outbox_holds").await, pending(&db).await), (0, 900));
    assert_eq!(db.count("SELECT count(*) FROM outbox_pending WHERE held").await, 0);
    outage.is_down.store(false, Ordering::SeqCst);
    outage.recorder.wait_for(900).await;
    for id in ids {
        assert_eq!(outage.recorder.sequences(&id.to_string()), [1, 2, 3]);
    }
    status.wait_for(|status| status.published == 900 && !status.broker_unavailable).await.unwrap();
    relay.stop().await.unwrap();
}

/// The backlog has two aggregate types and exceeds the buffer, so the relay scans for other events to probe with.
#[databases(extended(sqlite, postgres, mariadb))]
async fn full_outage_is_not_attributed_to_one_aggregate_type(db: TestDb) {
    fixtures::create_tables(&db).await;
    let mut tallies: Vec<Tally> = (0..60).map(|id| Tally::open(id, 1)).collect();
    tallies.iter_mut().for_each(|tally| tally.raise(1));
    save_all(&mut tallies, &db.conn).await.unwrap();
    let orders = save_orders(&db, 60, 2).await;
    let outage = Outage::new();
    let relay = long_lease_relay(&db.conn, outage.clone()).fetch_size(20).start().await.unwrap();
    outage.failed_calls.subscribe().wait_for(|calls| calls.len() >= 80).await.unwrap();
    assert_eq!((db.rows("outbox_holds").await, pending(&db).await), (0, 240));
    outage.is_down.store(false, Ordering::SeqCst);
    outage.recorder.wait_for(240).await;
    for id in orders.iter().map(Uuid::to_string).chain((0..60).map(|id| id.to_string())) {
        assert_eq!(outage.recorder.sequences(&id), [1, 2]);
    }
    relay.stop().await.unwrap();
    assert_eq!((db.rows("outbox_holds").await, pending(&db).await), (0, 0));
}

#[databases(sqlite, postgres, mariadb)]
async fn open_circuit_sends_one_probe_at_a_time(db: TestDb) {
    fixtures::create_tables(&db).await;
    save_orders(&db, 100, 1).await;
    let current = Arc::new(AtomicUsize::new(0));
    let peak = Arc::new(AtomicUsize::new(0));
    let calls = tokio::sync::watch::Sender::new(0_usize);
    let publisher = ProbeCounter { current: Arc::clone(&current), peak: Arc::clone(&peak), calls: calls.clone() };
    let relay = fast_relay(&db.conn, publisher).max_in_flight(20).start().await.unwrap();
    calls.subscribe().wait_for(|calls| *calls >= 25).await.unwrap();
    peak.store(0, Ordering::SeqCst);
    // Only calls after the reset contribute to the peak.
    let baseline = *calls.borrow();
    calls.subscribe().wait_for(|calls| *calls >= baseline + 5).await.unwrap();
    assert_eq!(peak.load(Ordering::SeqCst), 1);
    drop(relay);
}

struct ProbeCounter {
    current: Arc<AtomicUsize>,
    peak: Arc<AtomicUsize>,
    calls: tokio::sync::watch::Sender<usize>,
}

impl Publisher for ProbeCounter {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        let current = self.current.fetch_add(1, Ordering::SeqCst) + 1;
        self.peak.fetch_max(current, Ordering::SeqCst);
        tokio::task::yield_now().await;
        self.current.fetch_sub(1, Ordering::SeqCst);
        self.calls.send_modify(|calls| *calls += 1);
        Err(PublishError::unavailable("down"))
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn consecutive_rejections_across_aggregates_count_as_outage(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 60, 2).await;
    let is_down = Arc::new(AtomicBool::new(true));
    let down = Arc::clone(&is_down);
    let publisher = Failing {
        recorder: Recorder::new(),
        decide: move |_: &Envelope| {
            if down.load(Ordering::SeqCst) {
                Err(PublishError::rejected("authorization failure reported as a rejection"))
            } else {
                Ok(())
            }
        },
    };
    let relay =
        long_lease_relay(&db.conn, publisher.clone()).rejection_threshold(5).max_in_flight(3).start().await.unwrap();
    let mut status = relay.status();
    status.wait_for(|status| status.broker_unavailable).await.unwrap();
    assert!(status.borrow().last_error.as_deref().unwrap().contains("indicate an outage"));
    // The four events rejected before the threshold was reached are quarantined.
    status.wait_for(|status| status.quarantined == 4).await.unwrap();
    assert_eq!(db.rows("outbox_holds").await, 4);
    is_down.store(false, Ordering::SeqCst);
    publisher.recorder.wait_for(56 * 2).await;
    repair::retry_all(&db.conn, Target::Outbox, &RepairFilter::default(), RETRY).await.unwrap();
    publisher.recorder.wait_for(120).await;
    for id in ids {
        assert_eq!(publisher.recorder.sequences(&id.to_string()), [1, 2]);
    }
    relay.stop().await.unwrap();
    assert_eq!(pending(&db).await, 0);
}

/// A publisher that fails a batch at sequence 5, once per aggregate.
#[derive(Clone)]
struct BatchPublisher {
    recorder: Recorder,
    largest_batch: Arc<AtomicUsize>,
    rejected: Arc<Mutex<HashSet<String>>>,
}

impl Publisher for BatchPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.publish_batch(std::slice::from_ref(event)).await.1
    }
    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        self.largest_batch.fetch_max(events.len(), Ordering::SeqCst);
        for (nth, event) in events.iter().enumerate() {
            let context = &event.context;
            if context.aggregate_sequence == 5 && self.rejected.lock().unwrap().insert(context.aggregate_id.clone()) {
                return (nth, Err(PublishError::rejected_retryable("sequence 5")));
            }
            self.recorder.record(event);
        }
        (events.len(), Ok(()))
    }
    fn max_batch_size(&self) -> usize {
        8
    }

    fn destination(&self) -> Destination {
        Destination::unchecked()
    }
}

#[databases(sqlite, extended(postgres, mariadb))]
async fn partial_batch_failure_completes_only_acknowledged_events(db: TestDb) {
    fixtures::create_tables(&db).await;
    let ids = save_orders(&db, 10, 20).await;
    let publisher =
        BatchPublisher { recorder: Recorder::new(), largest_batch: Arc::default(), rejected: Arc::default() };
    let relay = long_lease_relay(&db.conn, publisher.clone()).start().await.unwrap();
    publisher.recorder.wait_for(200).await;
    let expected: Vec<i64> = (1..=20).collect();
    for id in ids {
        assert_eq!(publisher.recorder.sequences(&id.to_string()), expected);
    }
    assert!((2..=8).contains(&publisher.largest_batch.load(Ordering::SeqCst)));
    relay.status().wait_for(|status| status.published == 200).await.unwrap();
    relay.stop().await.unwrap();
    assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
}
