//! One process: its unreliable connection, its heartbeat and the reader of its transport.

use std::{
    cell::{Cell, RefCell},
    sync::Arc,
    time::Duration,
};

use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    clock::{now, sleep, sleep_until},
    database::{Database, LEASE, SUBSCRIPTION},
};
use crate::{
    consumer::{base::config::Config, instance::presence::Presence},
    database_transport::{buffer::Buffer, options::Options, subscriber::Subscriber},
    store::inbox::instances::{HEARTBEAT_INTERVAL, LIVENESS_PROBE},
    transport::ConsumerInfo,
};

pub(super) const SECOND: Duration = Duration::from_secs(1);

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
        let probe_liveness = |db: &mut Database| {
            if !self.config.has_version_of(&db.record) {
                return;
            }
            for (_, peer) in db.instances.iter_mut().filter(|(id, _)| **id != self.id) {
                peer.expires_at = peer.expires_at.min(now() + LIVENESS_PROBE);
            }
        };
        self.retry(probe_liveness).await;
    }

    pub(super) async fn write_heartbeat(&self, ttl: Duration) -> Option<()> {
        let is_withdrawn = self.presence.is_withdrawn();
        self.query(|db| db.write_heartbeat(self.id, self.config.version(), ttl, is_withdrawn)).await?;
        self.presence.record_heartbeat(now());
        Some(())
    }

    pub(super) async fn keep_alive(&self) {
        // After a lost handover, the slots remain until their heartbeat expires.
        let limit = if self.world.loss > 0.0 { LEASE * 2 } else { SECOND * 3 / 2 };
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            self.write_heartbeat(LEASE).await;
            let has_rested = self.resting_since.get().is_some_and(|since| now() - since > limit);
            assert!(
                !has_rested || !self.world.database.borrow().has_slots(self.id),
                "assignment kept without taking work"
            );
        }
    }

    /// Plays `database_transport::reader` until the buffer is closed.
    pub(super) async fn read_feed(&self) {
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
        while self.reads_feed && !self.buffer.is_closed() {
            self.follow_assignment(&mut subscriber).await;
            if self.synchronize(&mut subscriber, &mut heartbeat_at).await.is_none() {
                sleep(SECOND / 2).await;
            }
            tokio::select! {
                biased;
                () = self.wakeup.notified() => {}
                () = sleep_until(heartbeat_at.min(now() + SECOND / 4)) => {}
            }
        }
        self.follow_assignment(&mut subscriber).await;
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

    /// Stores the cursor if it is due, divides the slots and fills the buffer.
    async fn synchronize(&self, subscriber: &mut Subscriber, heartbeat_at: &mut Instant) -> Option<()> {
        let end = self.world.database.borrow().end();
        let cursor = subscriber.cursor();
        let started_at = now();
        if *heartbeat_at <= started_at || subscriber.stored != Some(cursor) {
            self.trace(cursor);
            self.query(|db| db.store_cursor(cursor, LEASE)).await?;
            let progress = self.query(Database::progress).await?;
            subscriber.stored = Some(cursor);
            subscriber.rebalance(&progress, end);
            if *heartbeat_at <= started_at {
                *heartbeat_at = started_at + LEASE / 5;
            }
            *heartbeat_at = (now() + progress.next_expiry.min(LEASE)).min(*heartbeat_at);
        }
        while let Some(start) = subscriber.demand().filter(|start| *start < end) {
            let end = end.min(start + 100);
            let page: Vec<_> = self.query(|db| (start..end).map(|position| db.entry(position)).collect()).await?;
            subscriber.receive(&page, end);
        }
        Some(())
    }
}
