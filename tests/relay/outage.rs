//! A broker that is away costs nothing: no attempt, no row, few statements.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use outbox_runtime::{
    Envelope, PublishError, Publisher, Router,
    admin::repair::{self, RepairFilter, Target},
    save_all,
};

use tokio::sync::Barrier;
use uuid::Uuid;

use super::{orders, patient, pending, quick};
use crate::{
    fixtures,
    fixtures::{order::Order, tally::Tally},
    support::{
        Kind, TestDb, each_database,
        publisher::{Failing, Recorder},
    },
};

/// Unavailable while `is_down`; counts the calls of that time.
#[derive(Clone)]
pub struct Outage {
    pub recorder: Recorder,
    pub is_down: Arc<AtomicBool>,
    /// When it was asked in vain.
    refused: tokio::sync::watch::Sender<Vec<Instant>>,
}

impl Outage {
    pub fn new() -> Self {
        Self {
            recorder: Recorder::new(),
            is_down: Arc::new(AtomicBool::new(true)),
            refused: tokio::sync::watch::Sender::default(),
        }
    }
}

impl Publisher for Outage {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        if self.is_down.load(Ordering::SeqCst) {
            self.refused.send_modify(|calls| calls.push(Instant::now()));
            return Err(PublishError::unavailable("connection refused"));
        }
        self.recorder.record(event);
        Ok(())
    }
}

each_database! {
    async fn an_outage_burns_no_attempt_writes_no_row_and_ends_by_itself(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 300, 3).await;
        let outage = Outage::new();
        let pause = Duration::from_millis(200);
        let relay = quick(&db.conn, outage.clone()).backoff(pause, pause * 2).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.paused_routes == 1).await.unwrap();
        let so_far = outage.refused.borrow().len();
        let calls = outage.refused.subscribe().wait_for(|calls| calls.len() >= so_far + 4).await.unwrap().clone();
        // What was under way together, and then one after each pause.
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
        status.wait_for(|status| status.published == 900 && status.paused_routes == 0).await.unwrap();
        relay.stop().await.unwrap();
    }
}

each_database! {
    /// Of two kinds, and more than there is room for: the relay looks for something that the broker takes.
    async fn an_outage_of_everything_is_no_matter_of_one_kind(db: TestDb) {
        fixtures::create_tables(&db).await;
        let mut tallies: Vec<Tally> = (0..60).map(|id| Tally::open(id, 1)).collect();
        tallies.iter_mut().for_each(|tally| tally.raise(1));
        save_all(&mut tallies, &db.conn).await.unwrap();
        let orders = orders(&db, 60, 2).await;
        let outage = Outage::new();
        let relay = patient(&db.conn, outage.clone()).batch(20).start().await.unwrap();
        outage.refused.subscribe().wait_for(|calls| calls.len() >= 80).await.unwrap();
        assert_eq!((db.rows("outbox_holds").await, pending(&db).await), (0, 240));
        outage.is_down.store(false, Ordering::SeqCst);
        outage.recorder.wait_for(240).await;
        for id in orders.iter().map(Uuid::to_string).chain((0..60).map(|id| id.to_string())) {
            assert_eq!(outage.recorder.sequences(&id), [1, 2]);
        }
        relay.stop().await.unwrap();
        assert_eq!((db.rows("outbox_holds").await, pending(&db).await), (0, 0));
    }
}

each_database! {
    async fn one_probe_at_a_time(db: TestDb) {
        fixtures::create_tables(&db).await;
        orders(&db, 100, 1).await;
        let (now, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
        let calls = tokio::sync::watch::Sender::new(0_usize);
        let publisher = Probed { now: Arc::clone(&now), most: Arc::clone(&most), calls: calls.clone() };
        let relay = quick(&db.conn, publisher).max_in_flight(20).start().await.unwrap();
        calls.subscribe().wait_for(|calls| *calls >= 25).await.unwrap();
        most.store(0, Ordering::SeqCst);
        // What was counted before says nothing.
        let so_far = *calls.borrow();
        calls.subscribe().wait_for(|calls| *calls >= so_far + 5).await.unwrap();
        assert_eq!(most.load(Ordering::SeqCst), 1);
        drop(relay);
    }
}

struct Probed {
    now: Arc<AtomicUsize>,
    most: Arc<AtomicUsize>,
    calls: tokio::sync::watch::Sender<usize>,
}

impl Publisher for Probed {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        let now = self.now.fetch_add(1, Ordering::SeqCst) + 1;
        self.most.fetch_max(now, Ordering::SeqCst);
        tokio::task::yield_now().await;
        self.now.fetch_sub(1, Ordering::SeqCst);
        self.calls.send_modify(|calls| *calls += 1);
        Err(PublishError::unavailable("down"))
    }
}

each_database! {
    async fn rejections_of_many_aggregates_in_a_row_count_as_an_outage(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 60, 2).await;
        let is_down = Arc::new(AtomicBool::new(true));
        let down = Arc::clone(&is_down);
        let publisher = Failing {
            recorder: Recorder::new(),
            judge: move |_: &Envelope| {
                if down.load(Ordering::SeqCst) {
                    Err(PublishError::rejected("not authorized, in disguise"))
                } else {
                    Ok(())
                }
            },
        };
        let relay = patient(&db.conn, publisher.clone()).rejection_threshold(5).max_in_flight(3).start().await.unwrap();
        let mut status = relay.status();
        status.wait_for(|status| status.paused_routes == 1).await.unwrap();
        assert!(status.borrow().last_error.as_deref().unwrap().contains("indicate an outage"));
        // Those before it looked like an outage were taken at their word.
        status.wait_for(|status| status.quarantined == 4).await.unwrap();
        assert_eq!(db.rows("outbox_holds").await, 4);
        is_down.store(false, Ordering::SeqCst);
        publisher.recorder.wait_for(56 * 2).await;
        repair::retry_all(&db.conn, Target::Outbox, &RepairFilter::default()).await.unwrap();
        publisher.recorder.wait_for(120).await;
        for id in ids {
            assert_eq!(publisher.recorder.sequences(&id.to_string()), [1, 2]);
        }
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}

each_database! {
    async fn one_route_that_is_down_does_not_stop_the_others(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 200, 3).await;
        let of_down: HashSet<String> = ids.iter().take(100).map(ToString::to_string).collect();
        let (up, down) = (Recorder::new(), Outage::new());
        let takes = of_down.clone();
        let router = Router::new(up.clone()).when(move |event| takes.contains(&event.context.aggregate_id), down.clone());
        // A batch smaller than what waits for the broker that is away.
        let relay = patient(&db.conn, router).batch(50).start().await.unwrap();
        up.wait_for(300).await;
        assert_eq!(relay.status().borrow().paused_routes, 1);
        assert_eq!(db.rows("outbox_holds").await, 0);
        down.is_down.store(false, Ordering::SeqCst);
        down.recorder.wait_for(300).await;
        for id in ids {
            let of = if of_down.contains(&id.to_string()) { &down.recorder } else { &up };
            assert_eq!(of.sequences(&id.to_string()), [1, 2, 3]);
        }
        relay.stop().await.unwrap();
        assert_eq!(pending(&db).await, 0);
    }
}

/// Takes runs; of each run that reaches an event of sequence 5, everything from there on is refused, once.
#[derive(Clone)]
struct Runs {
    recorder: Recorder,
    longest: Arc<AtomicUsize>,
    refused: Arc<Mutex<HashSet<String>>>,
}

impl Publisher for Runs {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        self.publish_batch(std::slice::from_ref(event)).await.1
    }
    async fn publish_batch(&self, events: &[Envelope]) -> (usize, Result<(), PublishError>) {
        self.longest.fetch_max(events.len(), Ordering::SeqCst);
        for (nth, event) in events.iter().enumerate() {
            let context = &event.context;
            if context.aggregate_sequence == 5 && self.refused.lock().unwrap().insert(context.aggregate_id.clone()) {
                return (nth, Err(PublishError::rejected_retryable("the fifth")));
            }
            self.recorder.record(event);
        }
        (events.len(), Ok(()))
    }
    fn max_batch_size(&self) -> usize {
        8
    }
}

each_database! {
    async fn of_a_run_that_fails_half_way_only_the_acknowledged_part_is_marked(db: TestDb) {
        fixtures::create_tables(&db).await;
        let ids = orders(&db, 10, 20).await;
        let runs = Runs { recorder: Recorder::new(), longest: Arc::default(), refused: Arc::default() };
        let relay = patient(&db.conn, runs.clone()).start().await.unwrap();
        runs.recorder.wait_for(200).await;
        let expected: Vec<i64> = (1..=20).collect();
        for id in ids {
            assert_eq!(runs.recorder.sequences(&id.to_string()), expected);
        }
        assert!((2..=8).contains(&runs.longest.load(Ordering::SeqCst)));
        relay.status().wait_for(|status| status.published == 200).await.unwrap();
        relay.stop().await.unwrap();
        assert_eq!((pending(&db).await, db.rows("outbox_holds").await), (0, 0));
    }
}

/// Its first event goes one way, which nobody takes, and those behind it another.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "requires PostgreSQL"]
async fn what_waits_behind_a_closed_route_does_not_fill_the_memory() {
    const BOTH: usize = 40;
    let db = TestDb::new(Kind::Postgres).await;
    fixtures::create_tables(&db).await;
    // One in each of so many lanes, so that the first read brings them all.
    let mut ids = BTreeMap::new();
    while ids.len() < BOTH {
        let id = Uuid::now_v7();
        ids.entry(outbox_runtime::lane_of("order", &id.to_string(), 64)).or_insert(id);
    }
    for id in ids.values() {
        let mut order = Order::place_as(*id, 0);
        (1..30).for_each(|by| order.raise(by));
        order.save(&db.conn).await.unwrap();
    }
    orders(&db, 100, 3).await;
    let away: HashSet<String> = ids.values().map(Uuid::to_string).collect();
    let up = Recorder::new();
    let router = Router::new(up.clone()).when(
        move |event| event.context.aggregate_sequence == 1 && away.contains(&event.context.aggregate_id),
        Away(Arc::new(Barrier::new(BOTH))),
    );
    // Nobody tries it again while this test runs.
    let never = Duration::from_hours(1);
    let relay = patient(&db.conn, router).backoff(never, never).batch(200).max_in_flight(256).start().await.unwrap();
    up.wait_for(300).await;
    assert_eq!(relay.status().borrow().paused_routes, 1);
    relay.stop().await.unwrap();
}

/// Says so once that many have asked.
struct Away(Arc<Barrier>);

impl Publisher for Away {
    async fn publish(&self, _: &Envelope) -> Result<(), PublishError> {
        self.0.wait().await;
        Err(PublishError::unavailable("nobody is there"))
    }
}
