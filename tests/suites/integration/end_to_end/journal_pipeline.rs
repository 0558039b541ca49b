//! Runs a [`Step`] on a default projection, and compares its rows and its reported progress with the [`Reference`].

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::atomic::{AtomicBool, Ordering},
    time::{Duration, Instant},
};

use outbox_runtime::{
    admin::{
        RebuildError,
        repair::{self, Change, EventRepair, Reason, Target},
        verify::Verdict,
    },
    aggregate::NotCancelSafe,
    prelude::*,
};
use outbox_test_support::{
    Kind, TestDb,
    consumer::AUDIT,
    fixtures::journal::{
        self, Campaign, Discounted, Fault, Journal, Launched, NAME, Priced, Release, Sale, Sold, Tariff,
    },
    load::report,
    projection::{caught_up, rebuild, rebuild_running, start},
    replace,
    wait::within,
};
use sea_orm::DatabaseTransaction;
use tokio::time::sleep;
use uuid::Uuid;

use super::{
    journal_reference::{Event, EventType, Reference, Step},
    reference::{REPLACED_CENTS, Repair},
};

const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Long enough for a projection to record progress that it has not made.
const PROGRESS_DELAY: Duration = Duration::from_secs(2);

pub struct Pipeline {
    instances: BTreeMap<Release, Consumer>,
    /// Publishes events to the feed while the projection is stopped.
    _feed_writer: Consumer,
    open: Option<(DatabaseTransaction, Uuid)>,
    /// The ID of each event in the reference's feed.
    event_ids: Vec<Uuid>,
    committed_at: Instant,
    batch_size: Option<usize>,
    journal: Journal,
    reference: Reference,
    db: TestDb,
}

impl Pipeline {
    pub async fn new(kind: Kind, reference: Reference, batch_size: Option<usize>) -> Self {
        let db = TestDb::new(kind).await;
        let journal = Journal::create(&db).await;
        let feed_writer = Consumer::builder(db.connect().await, "feed_writer").start_from(StartFrom::Beginning);
        let feed_writer = start(&db, feed_writer.on(async |_: Sold, _: Delivery, _: &Tx| Ok(()))).await;
        let instance = start(&db, with_batch_size(journal.projection(&db, Release::Old), batch_size)).await;
        caught_up(&instance).await;
        Self {
            instances: BTreeMap::from([(Release::Old, instance)]),
            _feed_writer: feed_writer,
            open: None,
            event_ids: Vec::new(),
            committed_at: Instant::now(),
            batch_size,
            journal,
            reference,
            db,
        }
    }

    pub async fn run(&mut self, step: Step) {
        report(&format!("  {step:?}"));
        let position = self.reference.applied;
        self.reference.apply(step);
        within(Box::pin(self.execute(step, position))).await;
        self.check_progress().await;
        self.converge().await;
        self.check_progress().await;
    }

    /// Repairs everything, and checks that a rebuild changes neither the rows nor the verdict.
    pub async fn finish(mut self) {
        while let Some(step) = self.reference.next_repair() {
            self.run(step).await;
        }
        assert!(self.reference.is_drained(), "the repairs have left events: {:#?}", self.reference);
        let expected = if self.repaired(Repair::Skip).is_empty() { Verdict::Complete } else { Verdict::Lost };
        for step in [Step::Wait, Step::Rebuild] {
            self.run(step).await;
            let report = journal::verification(&self.db).run().await.unwrap();
            assert_eq!(report.verdict(), expected, "{report:?}");
        }
    }

    /// Runs `step`. `position` is the index of the first event that was not applied before it.
    async fn execute(&mut self, step: Step, position: usize) {
        match step {
            Step::Save(..) => {
                let tx = self.db.begin().await;
                for event in &self.reference.feed[self.event_ids.len()..] {
                    let event_id = self.append(&NotCancelSafe(&tx), *event).await;
                    self.event_ids.push(event_id);
                }
                tx.commit().await.unwrap();
                self.committed_at = Instant::now();
            }
            Step::Begin(_) => {
                let tx = self.db.begin().await;
                let event_id = self.append(&NotCancelSafe(&tx), self.reference.uncommitted.unwrap()).await;
                self.open = Some((tx, event_id));
            }
            Step::Commit => {
                let (tx, event_id) = self.open.take().unwrap();
                self.event_ids.push(event_id);
                tx.commit().await.unwrap();
                self.committed_at = Instant::now();
            }
            Step::Rollback => self.open.take().unwrap().0.rollback().await.unwrap(),
            Step::Start(release) => {
                let instance = start(&self.db, self.projection(release)).await;
                self.instances.insert(release, instance);
            }
            Step::Stop(release) => self.instances.remove(&release).unwrap().stop().await.unwrap(),
            Step::Repair(repair) => self.repair(position, repair).await,
            Step::Rebuild => self.rebuild().await,
            Step::Wait => {
                let is_drained = self.reference.is_drained();
                let timeout = if is_drained { TIMEOUT } else { PROGRESS_DELAY };
                assert_eq!(
                    journal::wait_until_caught_up(&self.db, timeout).await,
                    is_drained,
                    "wrong result of a wait"
                );
            }
        }
    }

    fn projection(&self, release: Release) -> ProjectionBuilder {
        with_batch_size(self.journal.projection(&self.db, release), self.batch_size)
    }

    async fn append(&self, tx: &NotCancelSafe<'_>, Event { event_type, key, cents, fault, .. }: Event) -> Uuid {
        let stored = match event_type {
            EventType::Sold => Sale::append(tx, key, Sold { buyer: "ada".into() }),
            EventType::Priced => Tariff::append(tx, key, Priced { cents }),
            EventType::Discounted => Tariff::append(tx, key, Discounted { cents }),
            EventType::Launched => Campaign::append(tx, key, Launched { cents }),
        };
        let event_id = stored.await.unwrap().event_id;
        if let Some(fault) = fault {
            self.journal.fail(event_id, fault);
        }
        event_id
    }

    async fn repair(&self, position: usize, repair: Repair) {
        let event = self.reference.feed[position];
        let event_id = self.event_ids[position];
        if event.fault != Some(Fault::Permanent) {
            return self.journal.fix(event_id);
        }
        let target = Target::Consumer(NAME);
        // The old release may have parked the event, and the new one has yet to attempt it.
        loop {
            let parked = repair::list(&self.db.conn, target, None, 1_000).await.unwrap();
            if parked.iter().any(|one| one.event_id == event_id && one.reason == Reason::Quarantined) {
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        if repair != Repair::Skip {
            self.journal.fix(event_id);
        }
        let change = match (repair, event.event_type) {
            (Repair::Retry, _) => Change::Retry,
            (Repair::Skip, _) => Change::Skip,
            (Repair::Replace, EventType::Sold) => replace(&Sold { buyer: "grace".into() }),
            (Repair::Replace, EventType::Priced) => replace(&Priced { cents: REPLACED_CENTS }),
            (Repair::Replace, EventType::Discounted) => replace(&Discounted { cents: REPLACED_CENTS }),
            (Repair::Replace, EventType::Launched) => replace(&Launched { cents: REPLACED_CENTS }),
        };
        EventRepair::new(target, event_id, change).apply(&self.db.conn, AUDIT).await.unwrap();
    }

    fn repaired(&self, repair: Repair) -> BTreeSet<Uuid> {
        let events = self.reference.feed.iter().zip(&self.event_ids);
        events.filter(|(event, _)| event.repair == Some(repair)).map(|(_, id)| *id).collect()
    }

    /// Returns the first event that the projection must not have applied.
    fn next_event(&self) -> Option<Uuid> {
        self.event_ids.get(self.reference.applied).copied()
    }

    async fn rebuild(&mut self) {
        let newest = self.reference.newest;
        // Any instance may serve the request, and an older release would refuse it for lack of a handler.
        let older = self.instances.keys().copied().find(|release| *release != newest);
        if let Some(release) = older {
            self.instances.remove(&release).unwrap().stop().await.unwrap();
        }
        let old_rows = journal::rows(&self.db).await;
        let is_finished = AtomicBool::new(false);
        let rebuilding = Box::pin(async {
            let result = if self.instances.is_empty() {
                rebuild(&self.db, self.projection(newest)).await
            } else {
                rebuild_running(&self.db, NAME).await
            };
            is_finished.store(true, Ordering::Release);
            result
        });
        // With default batches, the rebuild is atomic. Its new rows begin with the old ones.
        let querying = async {
            while self.batch_size.is_none() && !is_finished.load(Ordering::Acquire) {
                let rows = journal::rows(&self.db).await;
                if !rows.starts_with(&old_rows) {
                    return Some(rows);
                }
                sleep(Duration::from_millis(2)).await;
            }
            None
        };
        let (result, incomplete) = tokio::join!(rebuilding, querying);
        if let Some(release) = older {
            let instance = start(&self.db, self.projection(release)).await;
            self.instances.insert(release, instance);
        }
        let expected = self.reference.rows(self.reference.applied);
        assert_eq!(journal::rows(&self.db).await, expected, "the rebuild differs from live delivery: {result:?}");
        assert_eq!(incomplete, None, "a query saw neither the old rows nor the new ones");
        match (result, self.next_event()) {
            (Ok(report), None) => {
                assert_eq!(BTreeSet::from_iter(report.skipped), self.repaired(Repair::Skip));
                assert_eq!(BTreeSet::from_iter(report.replaced), self.repaired(Repair::Replace));
            }
            (Err(RebuildError::Halted { event_id, .. }), Some(failing)) => assert_eq!(event_id, failing),
            (result, failing) => panic!("the rebuild returned {result:?}, and the failing event is {failing:?}"),
        }
    }

    /// Checks that "caught up" and "complete" each imply the rows of the whole feed.
    async fn check_progress(&self) {
        let all = self.reference.rows(self.reference.feed.len());
        if journal::is_caught_up_to(&self.db, self.committed_at).await {
            assert_eq!(journal::rows(&self.db).await, all, "caught up with wrong rows");
        }
        let report = journal::verification(&self.db).wait(Duration::ZERO).run().await.unwrap();
        if report.verdict() == Verdict::Complete {
            assert_eq!(journal::rows(&self.db).await, all, "complete with wrong rows");
        }
    }

    /// Waits until the feed has every event, and the projection has reached its end or has visibly halted.
    async fn converge(&self) {
        let deadline = Instant::now() + TIMEOUT;
        let expected = self.reference.rows(self.reference.applied);
        let halt = self.next_event().filter(|_| !self.reference.running.is_empty());
        loop {
            let is_settled = match halt {
                Some(event_id) => journal::is_halted_at(&self.db, event_id).await,
                None => true,
            };
            let rows = journal::rows(&self.db).await;
            assert!(expected.starts_with(&rows), "not a prefix of the feed: expected {expected:?}, got {rows:?}");
            if is_settled && rows == expected && self.db.rows("outbox_pending").await == 0 {
                return;
            }
            assert!(Instant::now() < deadline, "expected {expected:?} and a halt at {halt:?}, got {rows:?}");
            sleep(POLL_INTERVAL).await;
        }
    }
}

fn with_batch_size(projection: ProjectionBuilder, size: Option<usize>) -> ProjectionBuilder {
    match size {
        Some(size) => projection.batch_size(size),
        None => projection,
    }
}
