//! The task that publishes events to the feed and reads it for all sources of a transport.
//!
//! Readers expect the feed to lose its tail. If the server or the last known row changes, they drop their buffers and
//! return to their stored cursors. Each delivery checks the server too. A failed read affects only the sources at its
//! position.

use std::{
    collections::HashMap,
    mem,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbBackend};
use tokio::{
    sync::{
        Notify,
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        watch,
    },
    time::{Instant, sleep, sleep_until},
};

use super::{
    error::{DatabaseTransportError, is_permanent},
    options::Options,
    page,
    subscriber::Subscriber,
};
use crate::{
    backoff::Backoff,
    db::{Dialect, Probe, Reading, ServicePool, StoreError, tick, with_timeout},
    fault::{FaultPoint, reach},
    notify::{
        ListenerState,
        signal::{self, SignalCounters},
    },
    store::{
        migrations::Schema,
        outbox::{
            cursors::{self, Progress},
            fanout,
            feed::{self, Batch},
            feed_writer::{self, FeedWriter},
        },
        quiet::{Company, MIN_LEASE, Promise},
        stats::database,
    },
    telemetry::{chain, metrics, quiet},
    transport::SourceError,
};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The longest pause in milliseconds after a poll that found events.
const MAX_PACE: u64 = 20;
/// How often cursors are stored while they change.
const STORE_INTERVAL: Duration = Duration::from_millis(250);
/// How long after the last event the watch begins to check the feed.
const WATCH_AFTER: Duration = Duration::from_millis(250);
/// The reader is idle after this long without events.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// How long the reader keeps its own connections after it has read two pages without becoming idle.
const BUSY_FOR: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(30);
/// Keeps an unresponsive connection from stopping the task.
const STEP_TIMEOUT: Duration = Duration::from_secs(15);
/// A consumer reads the payload of a larger event itself, if it needs it.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// Starts the task on first use. The task ends once this is dropped and every source has left.
#[derive(Debug, Default)]
pub(super) struct ReaderHandle {
    added: Mutex<Option<UnboundedSender<Subscriber>>>,
    pub(super) wakeup: Arc<Notify>,
}

impl ReaderHandle {
    /// Drops `subscriber` if the runtime is shutting down.
    pub(super) fn add(&self, db: &DatabaseConnection, subscriber: Subscriber) {
        let mut slot = self.added.lock().unwrap_or_else(PoisonError::into_inner);
        let sender = slot.take().filter(|sender| !sender.is_closed()).unwrap_or_else(|| {
            let (sender, mut added) = unbounded_channel();
            let db = db.clone();
            let wakeup = Arc::clone(&self.wakeup);
            crate::task::spawn(async move {
                while let Some(first) = added.recv().await {
                    // Its own connections keep their plans, and do not wait for the application's load.
                    Reader::new(&db).run(first, &mut added, &wakeup).await;
                }
            });
            sender
        });
        let _ = slot.insert(sender).send(subscriber);
    }
}

struct Reader {
    pool: Arc<ServicePool>,
    /// The part of `pool` that the current turn uses.
    db: DatabaseConnection,
    /// When the last page was requested.
    read_at: Option<Instant>,
    /// Until this time, the reader stays off the connection of the heartbeats.
    busy_until: Instant,
    /// The `database` label of metrics.
    label: Arc<str>,
    subscribers: Vec<Subscriber>,
    feed_writer: FeedWriter,
    /// The known end of the feed. Every position in memory is valid as long as this batch exists.
    last: Batch,
    /// The time and error of the last failed read at each position where a source waits.
    failed_reads: HashMap<i64, (Instant, Arc<StoreError>)>,
    local: watch::Receiver<SignalCounters>,
    /// Closed unless the transport listens.
    remote: watch::Receiver<ListenerState>,
    seen_hints: (u64, u64),
    poll_delays: Backoff,
    /// `None` while the reader waits for the watch.
    poll_at: Option<Instant>,
    polled_at: Instant,
    /// When a poll last found events.
    found_at: Instant,
    /// Set while the polls find nothing.
    feed_probe: Probe,
    /// Whether the watch has shown work since the last poll.
    expects_events: bool,
    /// Until this time, commits do not cause a poll, so that they share a batch.
    paced_until: Instant,
    /// The instances whose cursors are quiet, and the probe that is set while there are any.
    quiet_ids: Vec<i64>,
    cursor_probe: Probe,
    store_at: Instant,
    heartbeat_at: Instant,
    maintain_at: Instant,
    /// When the last maintenance ended, if it has left no work.
    maintained_at: Option<Instant>,
}

impl Reader {
    fn new(db: &DatabaseConnection) -> Self {
        let (pool, now) = (ServicePool::of(db), Instant::now());
        Self {
            db: pool.idle().clone(),
            pool,
            read_at: None,
            busy_until: now,
            label: Arc::default(),
            subscribers: Vec::new(),
            feed_writer: FeedWriter::default(),
            last: Batch::default(),
            failed_reads: HashMap::new(),
            local: signal::subscribe(),
            remote: watch::channel(ListenerState::default()).1,
            seen_hints: (0, 0),
            poll_delays: Backoff::new(MIN_POLL_INTERVAL, MIN_POLL_INTERVAL),
            poll_at: Some(now),
            polled_at: now,
            found_at: now,
            feed_probe: Probe::new(db, tick::PERIOD),
            expects_events: false,
            paced_until: now,
            quiet_ids: Vec::new(),
            cursor_probe: Probe::new(db, tick::PERIOD),
            store_at: now,
            heartbeat_at: now,
            maintain_at: now,
            maintained_at: None,
        }
    }

    /// Runs until every source has left.
    async fn run(mut self, first: Subscriber, added: &mut UnboundedReceiver<Subscriber>, wakeup: &Notify) {
        self.add(first);
        loop {
            if let Err(error) = self.turn().await {
                self.fail(error).await;
            }
            if self.subscribers.is_empty() {
                return;
            }
            let now = Instant::now();
            let is_paced = now < self.paced_until;
            let next_turn = if is_paced { self.paced_until } else { self.poll_at.unwrap_or(self.store_at) };
            let next_turn = next_turn.min(self.store_at);
            let has_work = next_turn <= now || self.demand(0).is_some();
            tokio::select! {
                biased;
                Some(subscriber) = added.recv() => self.add(subscriber),
                Ok(()) = self.local.changed(), if !is_paced => self.poll_at = Some(now),
                Ok(()) = self.remote.changed(), if !is_paced => self.poll_at = Some(now),
                reading = self.feed_probe.next() => self.follow_watch(reading),
                reading = self.cursor_probe.next() => self.answer_challenge(reading),
                () = std::future::ready(()), if has_work => {}
                () = wakeup.notified() => {}
                () = sleep_until(next_turn) => {}
            }
        }
    }

    fn add(&mut self, subscriber: Subscriber) {
        #[cfg(feature = "postgres")]
        if let Some(direct) = subscriber.options.listen.clone().filter(|_| self.remote.has_changed().is_err()) {
            let (state, remote) = watch::channel(ListenerState::default());
            crate::notify::listener::spawn(self.pool.idle().clone(), direct, "feed".into(), STEP_TIMEOUT, state);
            self.remote = remote;
        }
        self.subscribers.push(subscriber);
        self.poll_now();
        self.store_at = Instant::now();
        self.poll_soon();
    }

    /// Returns the shortest value of an option among the sources.
    fn shortest(&self, option: fn(&Options) -> Duration) -> Duration {
        self.subscribers.iter().map(|subscriber| option(&subscriber.options)).min().unwrap_or_default()
    }

    fn poll_now(&mut self) {
        (self.poll_at, self.paced_until) = (Some(Instant::now()), Instant::now());
    }

    /// Schedules a poll, unless the watch has found the feed and the queue unchanged.
    fn follow_watch(&mut self, reading: Option<Reading>) {
        if reading.is_none_or(Reading::is_due) {
            self.expects_events |= reading.is_some();
            let allowed_at =
                self.polled_at + self.shortest(|options| options.poll_interval).saturating_sub(tick::PERIOD);
            self.poll_at = self.poll_at.into_iter().chain([allowed_at]).min();
        }
    }

    /// Resumes the heartbeats at once, unless the watch has found every quiet cursor still quiet.
    fn answer_challenge(&mut self, reading: Option<Reading>) {
        if reading.is_none_or(Reading::is_due) {
            for subscriber in &mut self.subscribers {
                subscriber.quietness.observe(None);
            }
            (self.heartbeat_at, self.store_at) = (Instant::now(), Instant::now());
        }
    }

    fn poll_soon(&mut self) {
        self.poll_delays = Backoff::new(MIN_POLL_INTERVAL, self.shortest(|options| options.poll_interval));
    }

    /// Does all work that is due.
    async fn turn(&mut self) -> Result<(), StoreError> {
        self.db = if Instant::now() < self.busy_until { self.pool.busy() } else { self.pool.idle() }.clone();
        if self.subscribers.iter().any(|subscriber| subscriber.buffer.is_closed())
            && let Err(error) = step(Box::pin(self.leave())).await
        {
            tracing::warn!(error = chain(&error), "failed to leave a subscription; waiting for its lease to expire");
        }
        if self.subscribers.is_empty() {
            return Ok(());
        }
        self.follow_assignments().await;
        if self.is_maintenance_due() {
            step(Box::pin(self.maintain())).await?;
        }
        if self.poll_at.is_some_and(|at| at.max(self.paced_until) <= Instant::now()) {
            step(Box::pin(self.poll())).await?;
        }
        // Sources at similar positions share a page, and each gets one per turn.
        let mut after = 0;
        while let Some(start) = self.demand(after) {
            after = self.read(start).await? + 1;
        }
        if self.store_at <= Instant::now() {
            step(Box::pin(self.synchronize())).await?;
        }
        self.failed_reads.retain(|at, _| self.subscribers.iter().any(|one| one.position() == Some(*at)));
        let is_idle = self.feed_probe.is_idle();
        for subscriber in &self.subscribers {
            let reached = subscriber.reached.filter(|_| is_idle);
            subscriber.buffer.set_lag(reached.and_then(|position| (self.last.end - position).try_into().ok()));
            let failure = subscriber.position().and_then(|at| self.failed_reads.get(&at));
            subscriber.buffer.set_outage(failure.map(|(_, error)| error));
        }
        Ok(())
    }

    /// Gives up the slots of the assignments that have ended, and runs a liveness probe for those that have begun.
    async fn follow_assignments(&mut self) {
        let now = Instant::now();
        for subscriber in &mut self.subscribers {
            let Some(cursor) = subscriber.follow_assignment(now) else { continue };
            self.store_at = now;
            let handover = async {
                if cursor.slots != 0 {
                    reach(FaultPoint::BeforeCursor).await?;
                    cursors::store(&self.db, self.last.id, &[cursor], Duration::ZERO, false).await?;
                    cursors::leave(&self.db, cursor.instance_id).await?;
                }
                if subscriber.is_member() {
                    cursors::probe_liveness(&self.db, cursor.subscription_id, subscriber.options.lease / 4).await?;
                }
                Ok(())
            };
            if let Err(error) = step(Box::pin(handover)).await {
                tracing::warn!(error = chain(&error), "failed to hand over slots; waiting for their lease to expire");
            }
        }
    }

    /// Reports an error that affects every source.
    async fn fail(&mut self, error: StoreError) {
        let error = Arc::new(error);
        // Without a poll, nothing would show whether the outage has ended.
        self.poll_at.get_or_insert_with(Instant::now);
        if is_permanent(&error) {
            for subscriber in self.subscribers.drain(..) {
                subscriber.buffer.set_error(SourceError::fatal(Arc::clone(&error)));
            }
            return;
        }
        if error.is_connection_lost() {
            // A crash can change the order at the end of the feed, on which an exclusive source relies.
            self.subscribers.iter_mut().filter(|one| one.consumer.is_exclusive).for_each(Subscriber::reset);
            self.poll_now();
            self.store_at = Instant::now();
        }
        for subscriber in &self.subscribers {
            subscriber.buffer.set_outage(Some(&error));
        }
        sleep(RETRY_DELAY).await;
    }

    async fn poll(&mut self) -> Result<(), StoreError> {
        let hints = (self.local.borrow_and_update().hints, self.remote.borrow_and_update().signals.hints);
        // The first batch waits for the other consumers of the service, which could otherwise find older events.
        let may_publish = self.last.end > 1 || self.subscribers.iter().any(Subscriber::may_publish);
        let poll = self.feed_writer.poll(&self.db, self.last.id, may_publish).await?;
        if !poll.is_intact {
            if self.last.end > 0 {
                tracing::warn!("the database has restarted or lost transactions; resuming at the stored cursors");
            }
            self.feed_writer = FeedWriter::default();
            self.reset();
        }
        let found = u64::try_from(poll.last.end - self.last.end).unwrap_or(0);
        // A commit follows a hint, and other processes may continue to save.
        if mem::replace(&mut self.seen_hints, hints) != hints || found > 0 {
            self.poll_soon();
        }
        // A relay counts the events itself.
        if poll.published > 0 && !poll.has_fanout {
            metrics::count(&self.label, metrics::PUBLISHED, &[], poll.published as u64);
        }
        if found > 0 {
            self.found_at = Instant::now();
            self.feed_probe.clear();
        }
        self.last = poll.last;
        if mem::take(&mut self.expects_events) && found == 0 && !poll.has_more {
            // The queue's positions may have been reset.
            self.feed_writer.recheck();
            self.poll_soon();
        }
        if !poll.has_more {
            self.schedule_poll(found)?;
        }
        Ok(())
    }

    /// Backs off after a poll that has emptied the queue, and leaves the polling to the watch once the reader is idle.
    fn schedule_poll(&mut self, found: u64) -> Result<(), StoreError> {
        let now = Instant::now();
        // The pause grows above 1,000 events per second, and ends below that.
        self.paced_until = now + Duration::from_millis(found.saturating_sub(1).min(MAX_PACE));
        self.polled_at = now;
        let delay = self.poll_delays.next();
        let interval = self.shortest(|options| options.poll_interval);
        self.poll_at = (interval < tick::PERIOD || delay < tick::PERIOD / 2).then(|| now + delay);
        // The watch reads the whole queue, in which a long transaction can keep many deleted rows.
        if self.poll_at.is_none() || now - self.found_at >= WATCH_AFTER {
            self.feed_probe.set(feed_writer::watch(Dialect::of(&self.db)?, &self.last));
        }
        Ok(())
    }

    fn reset(&mut self) {
        self.subscribers.iter_mut().for_each(Subscriber::reset);
        self.store_at = Instant::now();
    }

    /// Returns the lowest position from `after` onwards at which a source needs events.
    fn demand(&self, after: i64) -> Option<i64> {
        let is_due = |at: &i64| {
            (after..self.last.end).contains(at)
                && self.failed_reads.get(at).is_none_or(|(failed_at, _)| failed_at.elapsed() >= RETRY_DELAY)
        };
        self.subscribers.iter().filter_map(Subscriber::demand).filter(is_due).min()
    }

    fn is_needed_in_order(&self, position: i64) -> bool {
        self.subscribers.iter().any(|one| one.consumer.is_exclusive && one.position() == Some(position))
    }

    /// Passes a page to the sources that need it, and returns the position reached.
    ///
    /// Returns only permanent errors, and a lost connection at the position of an exclusive source.
    async fn read(&mut self, start: i64) -> Result<i64, StoreError> {
        let now = Instant::now();
        if self.read_at.replace(now).is_some_and(|at| now - at < IDLE_AFTER) {
            self.busy_until = now + BUSY_FOR;
        }
        // A source that is read without a consumer needs every payload.
        let has_only_consumers = self.subscribers.iter().all(|one| one.consumer.assignment.is_some());
        let max_event_bytes = if has_only_consumers { MAX_EVENT_BYTES } else { usize::MAX };
        let error = match step(Box::pin(page::read(&self.db, &self.last, start, max_event_bytes))).await {
            Ok(Some((entries, end))) => {
                for subscriber in &mut self.subscribers {
                    if subscriber.demand().is_some_and(|position| (start..end).contains(&position)) {
                        subscriber.receive(&entries, end);
                    }
                }
                return Ok(end);
            }
            Ok(None) => {
                // Other instances have usually read the position while this one was frozen.
                self.subscribers.iter_mut().filter(|one| one.position() == Some(start)).for_each(Subscriber::reset);
                self.store_at = Instant::now();
                StoreError::RowMissing { table: "outbox_feed" }
            }
            Err(error) if is_permanent(&error) => return Err(error),
            // Another source's page may keep breaking the connection, which must not hold back a projection.
            Err(error) if error.is_connection_lost() && self.is_needed_in_order(start) => return Err(error),
            Err(error) => error,
        };
        if error.is_connection_lost() {
            self.poll_now();
        }
        self.failed_reads.insert(start, (Instant::now(), Arc::new(error)));
        Ok(start)
    }

    /// Stores the changed cursors, or all of them for a heartbeat, and divides the slots.
    async fn synchronize(&mut self) -> Result<(), StoreError> {
        let now = Instant::now();
        let interval = self.shortest(|options| options.lease) / 5;
        let is_heartbeat = self.heartbeat_at <= now;
        let mut next_expiry = interval;
        let is_sqlite = self.db.get_database_backend() == DbBackend::Sqlite;
        // No events are read while this waits for other writes, so only an idle transport does that.
        let shares_commit = is_sqlite
            && interval >= tick::PERIOD
            && self.subscribers.iter().all(|one| one.stored == Some(one.cursor()));
        let next_heartbeat = now + if is_sqlite { tick::align_write(interval) } else { interval };
        let end = self.last.end;
        let needs_store: Vec<_> =
            self.subscribers.iter_mut().map(|one| one.needs_store(is_heartbeat, end, now)).collect();
        self.promise(now).await?;
        let due =
            self.subscribers.iter_mut().zip(needs_store).filter(|(one, is_due)| *is_due && !one.quietness.is_quiet());
        let due = due.map(|(one, _)| one).collect();
        if let Some(all) = store(&self.db, &self.last, due, interval * 5, shares_commit).await? {
            let mut challenges = Vec::new();
            self.subscribers.retain_mut(|subscriber| {
                let Some(progress) = all.get(&subscriber.subscription_id) else {
                    let error = DatabaseTransportError::Unsubscribed(subscriber.consumer.name.clone());
                    subscriber.buffer.set_error(error.into());
                    return false;
                };
                subscriber.rebalance(progress, end);
                let company = Some(progress.company(subscriber.instance_id));
                if subscriber.quietness.observe(company) {
                    next_expiry = Duration::ZERO;
                }
                if Company::needs_challenge(company) {
                    challenges.push((subscriber.subscription_id, subscriber.instance_id));
                }
                next_expiry = next_expiry.min(progress.next_expiry);
                true
            });
            for (subscription_id, own_id) in challenges {
                cursors::challenge(&self.db, subscription_id, Some(own_id), MIN_LEASE.max(interval * 5)).await?;
            }
        }
        if is_heartbeat {
            self.feed_writer.raise_floor(&self.db).await?;
            self.heartbeat_at = next_heartbeat;
        }
        self.heartbeat_at = self.heartbeat_at.min(Instant::now() + next_expiry);
        let renewals = self.subscribers.iter().filter_map(|one| one.quietness.renew_at());
        self.store_at = renewals.fold(self.heartbeat_at.min(now + STORE_INTERVAL), Instant::min);
        self.watch_cursors()
    }

    /// Writes the promises that are due.
    async fn promise(&mut self, now: Instant) -> Result<(), StoreError> {
        for promise in [Promise::Renewal, Promise::First] {
            let is_due = |one: &&mut Subscriber| one.quietness.next_promise(now) == Some(promise);
            let mut due: Vec<_> = self.subscribers.iter_mut().filter(is_due).collect();
            let cursors: Vec<_> = due.iter().map(|one| one.cursor()).collect();
            if cursors.is_empty() {
                continue;
            }
            // If the write fails or is cancelled, the heartbeats resume.
            for one in &mut due {
                one.quietness.finish_promise(None);
            }
            cursors::promise(&self.db, promise, &cursors).await?;
            let renew_at = Instant::now() + tick::align_write(tick::CHORE_INTERVAL);
            for one in &mut due {
                one.quietness.finish_promise(Some(renew_at));
            }
        }
        Ok(())
    }

    fn watch_cursors(&mut self) -> Result<(), StoreError> {
        let quiet = self.subscribers.iter().filter(|one| one.quietness.is_quiet());
        let ids: Vec<_> = quiet.map(|one| one.instance_id).collect();
        if ids != self.quiet_ids {
            self.cursor_probe.clear();
            if !ids.is_empty() {
                self.cursor_probe.set(cursors::watch(Dialect::of(&self.db)?, ids.clone()));
            }
            self.quiet_ids = ids;
        }
        Ok(())
    }

    /// Stores the cursors of closed sources, and ends their heartbeats.
    async fn leave(&mut self) -> Result<(), StoreError> {
        let mut closed: Vec<_> = self.subscribers.extract_if(.., |one| one.buffer.is_closed()).collect();
        (self.heartbeat_at, self.store_at) = (Instant::now(), Instant::now());
        store(&self.db, &self.last, closed.iter_mut().collect(), Duration::ZERO, false).await?;
        for subscriber in closed {
            cursors::leave(&self.db, subscriber.instance_id).await?;
        }
        Ok(())
    }

    /// A quiet reader that has not polled since the last maintenance repeats it only among the chores.
    fn is_maintenance_due(&self) -> bool {
        let is_quiet = self.subscribers.iter().all(|one| one.quietness.is_quiet());
        let idle_since = self.maintained_at.filter(|at| is_quiet && self.polled_at < *at);
        idle_since.map_or(self.maintain_at, |at| at + tick::CHORE_INTERVAL) <= Instant::now()
    }

    async fn maintain(&mut self) -> Result<(), StoreError> {
        self.maintained_at = None;
        // A reader that cannot see the events must not look healthy.
        Schema::Outbox.check_settings(&self.db).await?;
        self.label = database::label(&self.db).await?;
        self.maintain_at = Instant::now() + MAX_MAINTENANCE_INTERVAL.min(self.shortest(|options| options.lease) * 3);
        self.feed_writer.recheck();
        if self.last.end > 0 {
            cursors::delete_obsolete(&self.db).await?;
            let has_discarded = fanout::delete_discarded(&self.db).await?;
            if feed::trim(&self.db, self.last.end).await? || has_discarded {
                self.maintain_at = Instant::now() + STORE_INTERVAL;
                return Ok(());
            }
        }
        self.maintained_at = Some(Instant::now());
        Ok(())
    }
}

/// Stores the cursors of `subscribers`, if there are any, and returns the progress of all subscriptions.
async fn store(
    db: &DatabaseConnection,
    last: &Batch,
    subscribers: Vec<&mut Subscriber>,
    ttl: Duration,
    shares_commit: bool,
) -> Result<Option<HashMap<i64, Progress>>, StoreError> {
    let cursors: Vec<_> = subscribers.iter().map(|subscriber| subscriber.cursor()).collect();
    if cursors.is_empty() {
        return Ok(None);
    }
    reach(FaultPoint::BeforeCursor).await?;
    cursors::store(db, last.id, &cursors, ttl, shares_commit).await?;
    let all = cursors::load(db).await?;
    let raised = |(id, progress): (&i64, &Progress)| {
        let floor = progress.slots.into_iter().fold(last.end, i64::min);
        (floor > progress.floor).then_some((*id, floor))
    };
    let floors: Vec<_> = all.iter().filter_map(raised).collect();
    if !floors.is_empty() {
        cursors::raise_floors(db, last.id, &floors).await?;
    }
    for (subscriber, cursor) in subscribers.into_iter().zip(cursors) {
        subscriber.stored = Some(cursor);
    }
    Ok(Some(all))
}

/// Runs background queries with a timeout, and without logging their statements.
async fn step<T>(queries: BoxFuture<'_, Result<T, StoreError>>) -> Result<T, StoreError> {
    with_timeout(STEP_TIMEOUT, quiet(queries)).await
}
