//! One process: its unreliable connection, its watch and the reader of its transport.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use tokio::{
    sync::{Notify, watch::Sender},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::{
    clock::{now, sleep, sleep_until},
    database::{Database, LEASE, SUBSCRIPTION},
    watch::{Reading, SimulatedProbe},
};
use crate::{
    consumer::{base::config::Config, instance::presence::Presence},
    database_transport::{buffer::Buffer, options::Options, subscriber::Subscriber},
    db::tick::{CHORE_INTERVAL, PERIOD},
    fault::mutation::is_mutated,
    store::{inbox::instances::ConsumerState, quiet::Company},
    transport::ConsumerInfo,
};

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// How long after a tick the periodic writes begin.
const WRITE_DELAY: Duration = Duration::from_millis(80);

pub(super) fn chance(probability: f64) -> bool {
    fastrand::f64() < probability
}

pub(super) fn up_to(limit: Duration) -> Duration {
    limit.mul_f64(fastrand::f64())
}

/// The state that all processes share.
pub(super) struct World {
    pub(super) config: Config,
    pub(super) database: RefCell<Database>,
    /// The probability that a message is lost, and also that it is late.
    pub(super) loss: f64,
    /// Whether new processes read the feed instead of a broker.
    pub(super) reads_feed: Cell<bool>,
    /// The version of new processes.
    pub(super) version: Cell<u32>,
    pub(super) start: Instant,
    pub(super) is_traced: bool,
}

pub(super) struct Process<'a> {
    pub(super) id: i64,
    /// The settings that the lifecycle reads, with the version of this process.
    pub(super) config: Config,
    pub(super) reads_feed: bool,
    pub(super) world: &'a World,
    pub(super) presence: Presence,
    pub(super) buffer: Arc<Buffer>,
    wakeup: Arc<Notify>,
    pub(super) shutdown: CancellationToken,
    /// Jobs get no connection before this time.
    pub(super) starved_until: Cell<Instant>,
    /// The last time at which a fault or a peer's call delayed a job.
    pub(super) obstructed_until: Cell<Instant>,
    /// Since when the loop has been paused, stalled or ending. A freeze restarts this time.
    pub(super) resting_since: Cell<Option<Instant>>,
    /// The state that the lifecycle has reported.
    pub(super) role: Cell<ConsumerState>,
    pub(super) is_paused: Cell<bool>,
    pub(super) ended_jobs: Cell<usize>,
    /// Whether the liveness probe has run.
    is_admitted: Cell<bool>,
    /// The first tick.
    started_at: Instant,
    readings: Sender<Option<Reading>>,
}

impl<'a> Process<'a> {
    pub(super) fn new(world: &'a World) -> Self {
        let wakeup = Arc::new(Notify::new());
        let presence = Presence::new(LEASE);
        presence.assignment.watch(Arc::clone(&wakeup));
        let mut config =
            Config { kind: world.config.kind.clone(), concurrency: world.config.concurrency, ..Config::default() };
        config.edit_projection(|options| options.version = world.version.get());
        Self {
            id: fastrand::i64(1..),
            config,
            reads_feed: world.reads_feed.get(),
            world,
            presence,
            buffer: Arc::new(Buffer::new(Arc::clone(&wakeup))),
            wakeup,
            shutdown: CancellationToken::new(),
            starved_until: Cell::new(now()),
            obstructed_until: Cell::new(now()),
            resting_since: Cell::new(None),
            role: Cell::new(ConsumerState::NotReady),
            is_paused: Cell::new(false),
            ended_jobs: Cell::new(0),
            is_admitted: Cell::new(false),
            started_at: now(),
            readings: Sender::new(None),
        }
    }

    pub(super) fn trace(&self, step: impl std::fmt::Debug) {
        if self.world.is_traced {
            println!("{:.3?} {:03} {step:?}", now() - self.world.start, self.id % 1_000);
        }
    }

    pub(super) fn obstruct(&self, duration: Duration) {
        self.obstructed_until.set(self.obstructed_until.get().max(now() + duration));
    }

    async fn transmit(&self) -> Option<()> {
        sleep(up_to(if chance(self.world.loss) { SECOND } else { SECOND / 500 })).await;
        (!chance(self.world.loss)).then_some(())
    }

    /// Runs a transaction. Returns `None` if the request or the reply is lost.
    pub(super) async fn query<T>(&self, transaction: impl FnOnce(&mut Database) -> T) -> Option<T> {
        self.transmit().await?;
        let result = transaction(&mut self.world.database.borrow_mut());
        self.transmit().await.map(|()| result)
    }

    pub(super) async fn retry<T>(&self, transaction: impl Fn(&mut Database) -> T) -> T {
        loop {
            if let Some(result) = self.query(&transaction).await {
                return result;
            }
        }
    }

    pub(super) async fn register(&self) {
        while self.write_heartbeat(LEASE).await.is_none() {}
        self.admit().await;
        if !self.is_admitted.get() {
            self.retry(|db| db.challenge_instances(Some(self.id))).await;
        }
    }

    /// Runs the liveness probe when the record first has this version.
    pub(super) async fn admit(&self) {
        if !self.is_admitted.get() && self.config.has_version_of(&self.world.database.borrow().record) {
            self.retry(|db| db.probe_liveness(self.id)).await;
            self.is_admitted.set(true);
        }
    }

    pub(super) async fn write_heartbeat(&self, ttl: Duration) -> Option<()> {
        let is_withdrawn = self.presence.is_withdrawn();
        self.query(|db| db.write_heartbeat(self.id, self.config.version(), ttl, is_withdrawn)).await?;
        self.presence.record_heartbeat(now());
        Some(())
    }

    /// Returns the next multiple of `interval` since the start of the process, shifted by `offset`.
    fn next_tick(&self, interval: Duration, offset: Duration) -> Instant {
        let elapsed = now() + interval - (self.started_at + offset);
        self.started_at + offset + interval * (elapsed.as_nanos() / interval.as_nanos()) as u32
    }

    pub(super) fn next_write(&self, interval: Duration) -> Instant {
        self.next_tick(interval, WRITE_DELAY)
    }

    pub(super) fn probe(&self) -> SimulatedProbe {
        SimulatedProbe::new(self.readings.subscribe())
    }

    /// Plays `db::watch` until it is dropped.
    pub(super) async fn watch(&self) {
        loop {
            sleep_until(self.next_tick(PERIOD, Duration::ZERO)).await;
            let sent_at = now();
            let read = |db: &mut Database| Reading {
                company: db.company(self.id),
                has_quiet_cursor: db.has_quiet_cursor(self.id),
                sent_at,
            };
            self.readings.send_replace(self.query(read).await);
        }
    }

    /// Plays `database_transport::reader` until the buffer is closed.
    pub(super) async fn read_feed(&self) {
        if !self.reads_feed {
            return;
        }
        let consumer = ConsumerInfo {
            is_exclusive: self.world.config.is_serial(),
            assignment: Some(Arc::clone(&self.presence.assignment)),
            ..ConsumerInfo::new("simulated")
        };
        let guard = CancellationToken::new().drop_guard();
        let mut subscriber =
            Subscriber::new(consumer, SUBSCRIPTION, Options::default(), Arc::clone(&self.buffer), guard);
        subscriber.instance_id = self.id;
        let mut heartbeat_at = now();
        let mut probe = self.probe();
        while !self.buffer.is_closed() {
            self.follow_assignment(&mut subscriber).await;
            match self.synchronize(&mut subscriber, &mut heartbeat_at).await {
                None => sleep(SECOND / 2).await,
                Some(()) if subscriber.quietness.is_quiet() => probe.set(),
                Some(()) => probe.clear(),
            }
            tokio::select! {
                biased;
                reading = probe.next() => {
                    if !reading.is_some_and(|reading| reading.has_quiet_cursor) {
                        subscriber.quietness.observe(None);
                        heartbeat_at = now();
                    }
                }
                () = self.wakeup.notified() => {}
                () = sleep_until(heartbeat_at.min(now() + SECOND / 4)) => {}
            }
        }
        self.follow_assignment(&mut subscriber).await;
        self.query(|db| db.expire_cursors(Duration::ZERO, |row| row.instance_id == self.id)).await;
    }

    async fn follow_assignment(&self, subscriber: &mut Subscriber) -> Option<()> {
        let cursor = subscriber.follow_assignment(now())?;
        if cursor.slots != 0 {
            self.query(|db| db.store_cursor(cursor, Duration::ZERO)).await?;
            self.query(|db| db.expire_cursors(Duration::ZERO, |row| row.instance_id == self.id)).await?;
        }
        if subscriber.is_member() {
            self.query(|db| db.expire_cursors(LEASE / 4, |row| row.slots != 0)).await?;
        }
        Some(())
    }

    /// Stores the cursor or a promise if one is due, divides the slots and fills the buffer.
    async fn synchronize(&self, subscriber: &mut Subscriber, heartbeat_at: &mut Instant) -> Option<()> {
        let end = self.world.database.borrow().end();
        let cursor = subscriber.cursor();
        let started_at = now();
        let is_heartbeat = *heartbeat_at <= started_at;
        let needs_store = subscriber.needs_store(is_heartbeat, end, started_at);
        if let Some(promise) = subscriber.quietness.next_promise(started_at) {
            self.trace((promise, cursor));
            subscriber.quietness.finish_promise(None);
            self.query(|db| db.promise_cursor(cursor, promise)).await?;
            subscriber.quietness.finish_promise(Some(self.next_write(CHORE_INTERVAL)));
        }
        let mut next_expiry = LEASE / 5;
        if needs_store && !subscriber.quietness.is_quiet() {
            self.trace(cursor);
            self.query(|db| db.store_cursor(cursor, LEASE)).await?;
            let progress = self.query(Database::progress).await?;
            subscriber.stored = Some(cursor);
            subscriber.rebalance(&progress, end);
            let company = Some(progress.company(self.id));
            let must_answer = subscriber.quietness.observe(company);
            next_expiry = if must_answer { Duration::ZERO } else { next_expiry.min(progress.next_expiry) };
            if Company::needs_challenge(company) && !is_mutated("ChallengeOnlyAtStart") {
                self.query(|db| db.challenge_cursors(Some(self.id))).await?;
            }
        }
        if is_heartbeat {
            *heartbeat_at = started_at + LEASE / 5;
        }
        *heartbeat_at = (now() + next_expiry).min(*heartbeat_at);
        while let Some(start) = subscriber.demand().filter(|start| *start < end) {
            let end = end.min(start + 100);
            let page: Vec<_> = self.query(|db| (start..end).map(|position| db.entry(position)).collect()).await?;
            subscriber.receive(&page, end);
        }
        Some(())
    }
}
