//! The relay's one task: everything that happens is an event of this loop.

use std::{
    collections::{BTreeMap, HashSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use sea_orm::DatabaseConnection;
use tokio::{sync::watch, task::coop::unconstrained, time::Instant};
use uuid::Uuid;

use super::{
    RelayStatus,
    builder::Settings,
    hold::{HoldOutcome, Holds},
    lease,
    lease::{Held, Round, Terms},
    mark,
    mark::{Acknowledged, Marks},
    operation,
    operation::{Operation, aside, in_time, outcome},
    pass::Passes,
    queue::{Key, Next, Queue},
    read,
    read::{Findings, Pace},
    refill,
    route::Routes,
    send::{Sent, send},
    wake,
    wake::Wake,
};
use crate::{
    db::StoreError,
    fault::{Breakage, is_broken},
    retention::Retention,
    store::outbox::lanes::{Lanes, Lease},
    telemetry,
    telemetry::{span, span::Instrument as _},
    transport::Publisher,
};

/// Sends handled before the loop looks at anything else again.
const LANDINGS: usize = 256;

/// The batch, and the lanes that were still held.
pub(super) type Marked = (Vec<Acknowledged>, Result<Vec<i16>, StoreError>);

/// What the lease table was asked to do.
pub(super) enum LeaseOutcome {
    Round(Result<Round, StoreError>),
    Released(Vec<Lease>, Result<(), StoreError>),
}

pub(super) struct Engine<P> {
    pub(super) db: DatabaseConnection,
    pub(super) publisher: Arc<P>,
    pub(super) settings: Settings,
    pub(super) table: Lanes,
    pub(super) terms: Terms,
    pub(super) relay_id: String,
    pub(super) wake: Wake,
    pub(super) status: watch::Sender<RelayStatus>,

    pub(super) held: BTreeMap<i16, Held>,
    pub(super) queue: Queue,
    pub(super) passes: Passes,
    pub(super) marks: Marks,
    pub(super) routes: Routes,
    pub(super) holds: Holds,
    pub(super) pace: Pace,
    pub(super) next_round: Instant,
    pub(super) may_release: bool,
    /// Set by `stop`: until when to wait for what is under way.
    pub(super) stopping: Option<Instant>,

    pub(super) reading: Operation<Findings>,
    pub(super) marking: Operation<Marked>,
    pub(super) leasing: Operation<LeaseOutcome>,
    pub(super) holding: Operation<HoldOutcome>,

    /// Why it cannot go on.
    pub(super) fatal: Option<StoreError>,
    /// What the status shows beside what can be counted.
    pub(super) shown: RelayStatus,
    /// The last read found nothing more.
    pub(super) dry: bool,
    /// Where every way out is closed: reads that may still look for something else to try one with.
    pub(super) reads_past: u32,
    /// Lines whose next events are to be fetched.
    pub(super) refills: VecDeque<Key>,
    pub(super) refills_in_a_row: u32,
    /// Events that cannot be published, said once each.
    pub(super) reported: HashSet<Uuid>,
}

impl<P: Publisher> Engine<P> {
    #[expect(clippy::too_many_arguments, reason = "called once, by the builder, with what it has checked")]
    pub(super) fn new(
        db: DatabaseConnection,
        publisher: P,
        settings: Settings,
        table: Lanes,
        terms: Terms,
        relay_id: String,
        wake: Wake,
        status: watch::Sender<RelayStatus>,
        first: Round,
    ) -> Self {
        let routes = publisher.routes();
        let queue = Queue::new((settings.batch / 4).max(1), routes, publisher.max_batch_size());
        let mut engine = Self {
            db,
            publisher: Arc::new(publisher),
            table,
            terms,
            relay_id,
            wake,
            status,
            held: BTreeMap::new(),
            queue,
            passes: Passes::default(),
            marks: Marks::new(settings.batch, FLUSH_AFTER),
            routes: Routes::new(routes, settings.backoff_min, settings.backoff_max, settings.suspicious),
            holds: Holds::new(),
            pace: Pace::new(settings.poll_min, settings.poll_max, settings.batch),
            next_round: Instant::now(),
            may_release: false,
            stopping: None,
            reading: None,
            marking: None,
            leasing: None,
            holding: None,
            fatal: None,
            shown: RelayStatus { running: true, ..RelayStatus::default() },
            dry: false,
            reads_past: 0,
            refills: VecDeque::new(),
            refills_in_a_row: 0,
            reported: HashSet::new(),
            settings,
        };
        engine.rounded(Ok(first));
        engine
    }

    /// Ends when it is asked to, or when nothing it could wait for will help.
    pub(super) async fn run(mut self) -> Result<(), StoreError> {
        telemetry::notice!(relay = %self.relay_id, lanes = self.held.len(), "relay started");
        let mut sends = FuturesUnordered::new();
        loop {
            let began = Instant::now();
            // While there is much to send, the next read is on its way before that.
            if operation::is_busy(self.queue.known_len()) && self.start_operations() {
                tokio::task::yield_now().await;
            }
            while sends.len() < self.settings.max_in_flight
                && let Some(next) = self.next_send(self.settings.max_in_flight - sends.len())
            {
                sends.push(next);
            }
            if self.start_operations() {
                // What was spawned has the next turn of this thread; no other takes it from there.
                tokio::task::yield_now().await;
            }
            self.report();
            if let Some(error) = self.fatal.take() {
                return Err(error);
            }
            let now = Instant::now();
            if let Some(deadline) = self.stopping
                && (now >= deadline || (sends.is_empty() && self.is_settled() && self.is_idle()))
            {
                break;
            }
            let deadline = self.deadline(now, began);
            tokio::select! {
                Some(sent) = sends.next(), if !sends.is_empty() => {
                    self.landed(sent);
                    for _ in 0..LANDINGS {
                        let Some(Some(sent)) = sends.next().now_or_never() else { break };
                        self.landed(sent);
                    }
                    // As long as sends land, chance would decide when it is this one's turn, and tokio says that nothing more is ready.
                    if let Some(findings) = unconstrained(outcome(&mut self.reading)).now_or_never() {
                        self.have_found(findings);
                    }
                }
                findings = outcome(&mut self.reading) => self.have_found(findings),
                (batch, held) = outcome(&mut self.marking) => self.have_marked(batch, held),
                done = outcome(&mut self.leasing) => match done {
                    LeaseOutcome::Round(round) => self.rounded(round),
                    LeaseOutcome::Released(leases, done) => self.released(&leases, done),
                },
                outcome = outcome(&mut self.holding) => self.have_held(outcome),
                woken = self.wake.wait(deadline) => self.woken(woken),
            }
        }
        drop(sends);
        self.leave().await;
        Ok(())
    }

    /// Everything that was sent is marked, everything that was refused is held.
    fn is_settled(&self) -> bool {
        self.marks.is_empty() && self.marking.is_none() && self.holds.is_settled() && self.holding.is_none()
    }

    /// No statement is under way. One that is cut off may leave its connection out of step, on `MariaDB`.
    fn is_idle(&self) -> bool {
        self.leasing.is_none() && self.reading.is_none()
    }

    /// `free`: sends that may be added.
    fn next_send(&mut self, free: usize) -> Option<impl Future<Output = Sent> + use<P>> {
        if self.stopping.is_some() {
            return None;
        }
        let now = Instant::now();
        loop {
            let held = &self.held;
            let may_send = |lane: i16| {
                held.get(&lane)
                    .is_some_and(|held| !held.draining && (now < held.send_until || is_broken(Breakage::NoFence)))
            };
            let (key, items) = match self.queue.next((&self.routes, free), may_send, now)? {
                Next::Send(key, items) => (key, items),
                Next::Early(key) => {
                    self.schedule(&key);
                    continue;
                }
            };
            // `may_send` has just seen it.
            let fence = self.held.get(&key.lane)?.fence;
            let lease = Lease { lane: key.lane, fence };
            if let Some(first) = items.first() {
                self.routes.sends(first.route, first.id());
            }
            if is_broken(Breakage::MarkBeforePublish) {
                for item in &items {
                    self.marks.push(Acknowledged { event_id: item.id(), lease });
                }
            }
            return Some(send(Arc::clone(&self.publisher), key, lease, items, self.settings.publish_timeout));
        }
    }

    /// `true`: something runs aside now that did not before.
    fn start_operations(&mut self) -> bool {
        let now = Instant::now();
        let (is_busy, mut has_spawned) = (operation::is_busy(self.queue.known_len()), false);
        if self.leasing.is_none() {
            if now >= self.next_round {
                let (table, terms, held) = (self.table.clone(), self.terms, self.held.clone());
                let unsettled: Vec<i16> = self.queue.lanes_in_flight().collect();
                let accept = self.stopping.is_none();
                let span = span::claim(&self.relay_id);
                let round = async move { lease::round(&table, terms, held, unsettled, accept).await }.instrument(span);
                self.leasing = Some(in_time(self.terms.ttl, round).map(LeaseOutcome::Round).boxed());
            } else if self.may_release && self.stopping.is_none() {
                let drained = self.drained();
                if !drained.is_empty() {
                    let (table, ttl) = (self.table.clone(), self.terms.ttl);
                    self.leasing = Some(
                        async move {
                            let done = in_time(ttl, table.release(&drained)).await;
                            LeaseOutcome::Released(drained, done)
                        }
                        .boxed(),
                    );
                }
            }
        }
        if self.holding.is_none() && self.holds.next(self.may_look(), now).is_some_and(|at| at <= now) {
            let leases = if self.may_look() { self.sendable() } else { Vec::new() };
            self.holding = self.holds.begin(&self.db, &self.relay_id, leases, self.terms.ttl);
        }
        if self.marking.is_none() && self.marks.due(self.in_a_hurry()).is_some_and(|due| due <= now) {
            let (db, relay, batch) = (self.db.clone(), self.relay_id.clone(), self.marks.take());
            let marking = Retention::marking(self.settings.retention, self.settings.audits);
            self.marking = Some(aside(is_busy, mark::flush(db, relay, batch, marking, self.terms.ttl)));
            has_spawned = is_busy;
        }
        let read_is_due = self.pace.due <= now;
        if self.may_read()
            && let Some(refill) = self.next_refill(read_is_due)
        {
            self.holds.read_begins();
            self.queue.read_begins();
            self.reading = Some(aside(is_busy, refill::run(self.db.clone(), refill, self.terms.ttl)));
            has_spawned = is_busy;
        }
        if self.may_read() && read_is_due {
            match read::plan(&self.db, &self.held, &self.queue, &self.passes, &self.pace) {
                Some(plan) => {
                    self.pace.begin();
                    self.reads_past = self.reads_past.saturating_sub(1);
                    self.holds.read_begins();
                    self.queue.read_begins();
                    self.reading = Some(aside(is_busy, read::run(self.db.clone(), plan, self.terms.ttl)));
                    has_spawned = is_busy;
                }
                // Every lane is drained: look again when one is claimed.
                None => self.pace.later(),
            }
        }
        has_spawned
    }

    /// Lanes to give back that have nothing under way.
    fn drained(&self) -> Vec<Lease> {
        let marking = self.marking.is_some();
        let settled = |(lane, held): (&i16, &Held)| {
            (held.draining && !marking && self.queue.is_settled(*lane))
                .then_some(Lease { lane: *lane, fence: held.fence })
        };
        self.held.iter().filter_map(settled).collect()
    }

    fn in_a_hurry(&self) -> bool {
        self.stopping.is_some() || self.held.values().any(|held| held.draining)
    }

    /// `sent`: when events to send were last looked for.
    fn deadline(&self, now: Instant, sent: Instant) -> Instant {
        let mut deadline = now + self.terms.ttl;
        let mut at = |instant: Option<Instant>| deadline = instant.map_or(deadline, |instant| deadline.min(instant));
        at(self.leasing.is_none().then_some(self.next_round));
        at(if self.marking.is_none() { self.marks.due(self.in_a_hurry()) } else { None });
        at(self.may_read().then_some(self.pace.due));
        at(self.routes.next_probe(sent));
        at(if self.holding.is_none() { self.holds.next(self.may_look(), now) } else { None });
        at(self.stopping);
        deadline
    }

    /// A statement failed. It is tried again, unless the pool is closed.
    pub(super) fn failed_on_database(&mut self, what: &str, error: StoreError) {
        self.failed(what, &error);
        if error.is_closed() {
            self.fatal.get_or_insert(error);
        }
    }

    pub(super) fn failed(&mut self, what: &str, error: &(dyn std::error::Error + 'static)) {
        let text = format!("{what}: {}", telemetry::chain(error));
        telemetry::warning!(relay = %self.relay_id, "{text}");
        self.shown.last_error = Some(text.into());
    }

    fn report(&mut self) {
        self.shown.lanes = self.held.len();
        self.shown.notifications.clone_from(self.wake.notifications());
        self.shown.stopping = self.stopping.is_some();
        self.shown.in_memory = self.queue.known_len();
        let limit = self.terms.ttl;
        self.shown.failing =
            self.pace.fails_now(limit) || self.marks.are_failing(limit) || self.holds.are_failing(limit);
        (self.shown.routes, self.shown.paused_routes) = (self.routes.len(), self.routes.paused());
        self.shown.caught_up = self.dry && self.shown.in_memory == 0 && self.is_settled();
        let shown = &mut self.shown;
        self.status.send_if_modified(|status| {
            // The cleaner writes that itself.
            shown.cleanup.clone_from(&status.cleanup);
            let shown = &*shown;
            let changed = status != shown;
            if changed {
                status.clone_from(shown);
            }
            changed
        });
    }

    /// Gives back what is held, so that nobody has to wait for the leases to end.
    async fn leave(&mut self) {
        // They may hold, or stand in line for, the only connection of the pool.
        self.reading = None;
        self.marking = None;
        self.leasing = None;
        self.holding = None;
        let leases = lease::leases(&self.held);
        let table = &self.table;
        let goodbye = async {
            table.release(&leases).await?;
            table.deregister().await
        };
        match wake::within(self.terms.ttl, goodbye).await {
            Some(Ok(())) => {
                self.held.clear();
                telemetry::notice!(relay = %self.relay_id, published = self.shown.published, "relay stopped");
            }
            Some(Err(error)) => {
                self.failed("the lanes could not be given back; they are free when their leases end", &error);
            }
            None => {
                telemetry::warning!(relay = %self.relay_id, "the database did not answer; lanes are free when their leases end");
            }
        }
        self.report();
    }
}

impl<P> Drop for Engine<P> {
    fn drop(&mut self) {
        self.status.send_modify(|status| status.running = false);
    }
}

/// Acknowledgements wait this long for company.
const FLUSH_AFTER: Duration = Duration::from_millis(20);
