//! The relay's decisions, as a synchronous state machine.
//!
//! [`RelayState`] performs no I/O and never reads a clock. Its caller executes the commands from
//! [`next_command`](RelayState::next_command) and passes their results to [`handle`](RelayState::handle). The
//! components do not know each other; this module moves values between them.
//!
//! The caller is the driver, which overlaps reads and completions with publishing.
//!
//! ```text
//! handle ──▶ driver ── Input, now ──▶ state ──▶ leases       owned lanes and their deadlines
//!              │    ◀── Command ────            scanner      cursors and the poll schedule
//!              ▼                                buffer       one queue per aggregate
//!           executor ──▶ store, Publisher       breaker      the publisher's circuit breaker
//!                                               limits       backpressure
//!                                               holds        pending hold operations
//!                                               completions  acknowledged events
//!                                               standby      handover to healthier relays
//! ```
//!
//! The result of an operation can arrive after the relay has lost the lease under which it began. Another relay may
//! have changed the lane since, so `RelayState::discard_stale` keeps that result from changing anything in memory.

use std::{
    collections::{BTreeSet, VecDeque},
    error::Error,
    sync::Arc,
    time::Duration,
};

use hashbrown::HashSet;
use tokio::time::Instant;
use uuid::Uuid;

use super::{
    breaker::{Breaker, Failure, Outage},
    buffer::Buffer,
    completions::Completions,
    config::{RelayConfig, Topology},
    holds::Holds,
    leases::Leases,
    limits::{Limits, OutageQuota, PROBE_SEARCH_READS},
    quarantine::HoldDecision,
    scanner::{ScanProgress, Scanner, sort_sequences},
    standby::{BrokerHealth, MAX_PERIOD, Role, Standby},
    status::RelayStatus,
    types::{
        Batch, BufferedEvent, Command, Confirmation, HoldInfo, HoldWrite, Input, LeaseRenewal, Operation, PendingHold,
        Prefetch, Scan,
    },
};
use crate::{
    db::StoreError,
    event::{LOCAL_EVENT, SKIPPED_EVENT, redacted_error},
    store::{
        MAX_BUFFER_AGE,
        outbox::{
            completion::LeasedEvent,
            holds::{DueHold, Head, HoldState, NewHold, ReleaseProgress, SequenceKey, WriteResult, content_hash},
            lanes::{Lease, RelayReport},
            payloads::Page,
            pending::PendingRow,
        },
    },
    telemetry::{self, metrics},
    transport::PublishError,
};

#[derive(Debug)]
pub(super) struct RelayState {
    id: String,
    config: RelayConfig,
    limits: Limits,

    leases: Leases,
    standby: Standby,
    scanner: Scanner,
    buffer: Buffer,
    breaker: Breaker,
    completions: Completions,
    holds: Holds,

    /// Commands that follow directly from an input.
    commands: VecDeque<Command>,
    /// The remaining reads that may run while the circuit is open.
    probe_search_reads: u32,
    /// Whether events were evicted because of their size since the broker last recovered.
    has_trimmed: bool,
    /// When a graceful shutdown stops waiting for outstanding work.
    shutdown_deadline: Option<Instant>,
    fatal_error: Option<StoreError>,
    /// The latest error that opened the circuit or kept it open.
    outage_error: Option<Arc<str>>,
    /// Why the relay's broker is not that of the outbox.
    identity_conflict: Option<Arc<str>>,

    /// The counters and flags that cannot be derived from the components.
    status: RelayStatus,
    /// The corrupt events that were already logged.
    logged_corrupt: HashSet<Uuid>,
}

/// How many rows of a read were buffered, and how many were left in the database.
#[derive(Debug, Default)]
struct Admission {
    admitted: usize,
    deferred: usize,
}

impl RelayState {
    pub(super) fn new(id: String, config: RelayConfig, topology: Topology, now: Instant) -> Self {
        let Topology { dialect, lanes, max_batch_size } = topology;
        Self {
            id,
            limits: Limits { fetch_size: config.fetch_size, bytes: config.max_buffer_bytes },
            leases: Leases::new(&config, lanes, now),
            standby: Standby::new(config.lease),
            scanner: Scanner::new(&config, dialect, now),
            buffer: Buffer::new(config.fetch_size / 4, max_batch_size),
            breaker: Breaker::default(),
            completions: Completions::new(config.fetch_size),
            holds: Holds::new(config.read_bytes(), now),
            commands: VecDeque::new(),
            probe_search_reads: 0,
            has_trimmed: false,
            shutdown_deadline: None,
            fatal_error: None,
            outage_error: None,
            identity_conflict: None,
            status: RelayStatus { running: true, ..RelayStatus::default() },
            logged_corrupt: HashSet::new(),
            config,
        }
    }

    /// Returns the next command to start. Call this until it returns `None`, after inputs and at each deadline.
    pub(super) fn next_command(&mut self, now: Instant) -> Option<Command> {
        // Database operations come first, so that the next read overlaps with publishing.
        self.commands
            .pop_front()
            .or_else(|| self.next_operation(now).map(Command::Database))
            .or_else(|| self.next_batch(now).map(Command::Publish))
    }

    /// Returns when a command can next become due without any input, given that there was none at `now`.
    pub(super) fn next_deadline(&self, now: Instant) -> Instant {
        let timers = [
            self.leases.deadline(),
            self.completions.deadline(self.is_handing_over()),
            self.holds.deadline(self.may_poll_holds(), now).filter(|_| self.may_update_holds()),
            self.may_read().then(|| self.scanner.scan_at()),
            self.shutdown_deadline,
            // An overdue probe is waiting for an event to send.
            self.breaker.probe_at().filter(|at| *at > now),
        ];
        timers.into_iter().flatten().fold(now + self.config.lease, Instant::min)
    }

    pub(super) fn handle(&mut self, mut input: Input, now: Instant) {
        self.discard_stale(&mut input);
        match input {
            Input::Committed => {
                self.scanner.expect_commit(now);
                self.expect_events(now);
            }
            Input::Appended => self.scanner.expect_commit(now),
            Input::Repaired => self.holds.request_poll(now),
            Input::Identified(conflict) => self.on_identified(conflict),
            Input::Shutdown => {
                self.shutdown_deadline = Some(now + self.config.drain_timeout());
                self.evict_lanes(self.leases.all().iter().map(|lease| lease.lane), now);
            }
            Input::Published(batch, acknowledged, result) => self.on_published(batch, acknowledged, result, now),
            Input::Renewed(result) => {
                self.on_renewed(result, now);
                self.evict_expired(now);
            }
            Input::Claimed(result) => self.on_claimed(result, now),
            Input::LanesReleased(leases, result) => self.on_lanes_released(&leases, result, now),
            Input::Scanned(scan, Ok(rows)) => self.on_scanned(scan, rows, now),
            Input::PredecessorsChecked(scan, rows, Ok(pending)) => self.admit_scan(&scan, rows, pending, now),
            Input::Prefetched(prefetch, Ok(rows)) => self.on_prefetched(&prefetch, rows, now),
            Input::Scanned(_, Err(error)) | Input::PredecessorsChecked(_, _, Err(error)) => {
                self.on_read_failed(error, now);
            }
            Input::Prefetched(prefetch, Err(error)) => {
                self.buffer.expect_more(&prefetch.key);
                self.scanner.rescan(prefetch.key.lane, now);
                self.on_read_failed(error, now);
            }
            Input::Completed(events, result) => self.on_completed(events, result, now),
            Input::HeadsConfirmed(heads, result) => self.on_heads_confirmed(heads, result, now),
            Input::HoldsWritten(write, result) => self.on_holds_written(write, result, now),
            Input::HoldReleased(lease, key, result) => self.on_hold_released(lease, key, result, now),
            Input::Swept(leases, result) => self.on_swept(leases, result, now),
            Input::HoldsPolled(leases, result) => self.on_holds_polled(&leases, result, now),
        }
    }

    /// Removes the parts of a database result that belong to a lost lease.
    ///
    /// The relay may have claimed the lane again and read the same events, which the old result must not affect. Reads
    /// are covered by their generation, which also changes when a lane is lost.
    fn discard_stale(&self, input: &mut Input) {
        match input {
            Input::Completed(events, _) => events.retain(|event| self.is_current(event.lease)),
            Input::HeadsConfirmed(heads, _) => heads.retain(|(head, _)| self.is_current(head.lease)),
            Input::HoldsWritten(write, _) => {
                write.holds.retain(|pending| self.is_current(pending.hold.head.lease));
                write.blocked.retain(|event| self.is_current(event.lease));
            }
            Input::HoldReleased(lease, ..) => *lease = lease.filter(|lease| self.is_current(*lease)),
            Input::Swept(leases, _) | Input::HoldsPolled(leases, _) => leases.retain(|lease| self.is_current(*lease)),
            _ => {}
        }
    }

    /// Returns the leases to release once a graceful shutdown has finished or timed out, or an unrecoverable error.
    ///
    /// Shutdown also waits for reads, because a cancelled statement keeps its connection until it finishes.
    pub(super) fn poll_exit(&mut self, now: Instant) -> Option<Result<Vec<Lease>, StoreError>> {
        if let Some(error) = self.fatal_error.take() {
            return Some(Err(error));
        }
        let deadline = self.shutdown_deadline?;
        (now >= deadline || (self.is_idle() && !self.leases.is_in_flight())).then(|| Ok(self.leases.all()))
    }

    pub(super) fn status(&self, now: Instant) -> RelayStatus {
        let standby = self.standby.is_on_standby() || self.identity_conflict.is_some();
        let backoffs = [self.scanner.backoff(), self.completions.backoff(), self.holds.backoff()];
        RelayStatus {
            lanes: self.leases.len(),
            in_memory: self.buffered_events(),
            failing: backoffs.iter().any(|backoff| backoff.is_retrying(self.config.lease, now)),
            broker_unavailable: self.breaker.is_open(),
            standby,
            caught_up: self.status.caught_up
                && !standby
                && !self.status.database_unavailable
                && self.buffered_events() == 0
                && self.is_flushed(),
            stopping: self.is_stopping(),
            ..self.status.clone()
        }
    }

    pub(super) fn buffered_events(&self) -> usize {
        self.buffer.len()
    }

    #[cfg(test)]
    pub(super) fn buffered_bytes(&self) -> usize {
        self.buffer.bytes()
    }

    fn next_operation(&mut self, now: Instant) -> Option<Operation> {
        self.next_lease_operation(now)
            .or_else(|| self.next_hold_operation(now))
            .or_else(|| {
                let events = self.completions.next_flush(self.is_handing_over(), now)?;
                Some(Operation::Complete { events, has_large_backlog: self.scanner.has_large_backlog() })
            })
            .or_else(|| self.next_read(now))
    }

    fn is_stopping(&self) -> bool {
        self.shutdown_deadline.is_some()
    }

    fn is_idle(&self) -> bool {
        self.breaker.in_flight() == 0 && !self.scanner.is_in_flight() && self.is_flushed()
    }

    fn is_flushed(&self) -> bool {
        self.completions.len() == 0 && self.holds.is_flushed()
    }

    /// Logs a failed operation, which the caller retries. A closed pool stops the relay instead.
    fn report_database_error(&mut self, operation: &str, error: StoreError) {
        let text = self.record_error(&format!("failed to {operation}"), &error);
        tracing::warn!(relay = %self.id, operation, error = text, "database operation failed");
        if error.is_closed() {
            self.fatal_error.get_or_insert(error);
        }
    }

    /// Sets the status's last error, and returns the text of `error` and its causes.
    fn record_error(&mut self, context: &str, error: &(dyn Error + 'static)) -> String {
        let text = telemetry::chain(error);
        let message = if text.starts_with(context) { text.clone() } else { format!("{context}: {text}") };
        self.status.last_error = Some(message.into());
        text
    }

    /// Records a publisher's error about one event, which it may quote. Returns the text to store and the text to log.
    fn record_event_error(&mut self, context: &str, event: &BufferedEvent, error: &PublishError) -> (String, String) {
        let text = telemetry::chain(error);
        let shown = redacted_error(Some(&event.envelope.event_type), &text);
        self.status.last_error = Some(format!("{context}: {shown}").into());
        (text, shown)
    }

    fn report_corrupt_event(&mut self, event_id: Uuid, problem: &str) {
        if self.logged_corrupt.insert(event_id) {
            tracing::error!(
                %event_id, problem,
                "corrupt event cannot be published; run `outbox parked skip EVENT_ID --reason TEXT`"
            );
        }
        self.status.last_error = Some(format!("event {event_id} cannot be published: {problem}").into());
    }
}

/// Leases.
impl RelayState {
    fn is_current(&self, lease: Lease) -> bool {
        self.leases.get(lease.lane) == Some(lease)
    }

    /// Returns whether the lane accepts new events.
    fn is_active(&self, lane: i16) -> bool {
        !self.is_stopping() && self.leases.is_active(lane)
    }

    fn is_handing_over(&self) -> bool {
        self.is_stopping() || self.leases.draining().next().is_some()
    }

    /// Returns whether the relay leaves all lanes to others.
    fn is_standby(&self) -> bool {
        self.is_stopping() || self.standby.is_on_standby() || self.identity_conflict.is_some()
    }

    fn on_identified(&mut self, conflict: Option<Arc<str>>) {
        if let Some(error) = &conflict {
            if self.identity_conflict.is_none() {
                tracing::error!(relay = %self.id, %error, "wrong broker; leaving lanes to other relays");
            }
            self.status.last_error = Some(Arc::clone(error));
        }
        self.identity_conflict = conflict;
    }

    fn next_lease_operation(&mut self, now: Instant) -> Option<Operation> {
        let is_stopping = self.is_stopping();
        if is_stopping && self.is_idle() {
            // The relay is about to exit, which releases the remaining lanes.
            return None;
        }
        if !is_stopping && let Some(claim) = self.leases.next_claim(self.buffer.lanes_in_flight(), now) {
            return Some(claim);
        }
        if self.leases.is_renewal_due(self.is_standby(), now) {
            let report = self.report(now);
            return Some(self.leases.start_renewal(report, now));
        }
        // After a shutdown, there may be no next owner to finish releasing a hold.
        let is_drained = |lane| self.buffer.lane_len(lane) == 0 && !(is_stopping && self.holds.is_releasing(lane));
        self.leases.next_release(is_drained, now)
    }

    fn broker_health(&self, now: Instant) -> BrokerHealth {
        let Some(failed_at) = self.breaker.failed_at() else { return BrokerHealth::Available };
        // After a failure, the waiting events may briefly be out of the buffer.
        let is_stalled = now < failed_at + self.config.lease / 3
            || self.breaker.in_flight() > 0
            || self.buffer.waiting().next().is_some();
        if is_stalled && self.breaker.is_persistent(&self.config, now) {
            BrokerHealth::Persistent
        } else if is_stalled {
            BrokerHealth::Stalled
        } else if now < failed_at + self.config.lease * MAX_PERIOD {
            BrokerHealth::Unavailable
        } else {
            BrokerHealth::Available
        }
    }

    fn report(&self, now: Instant) -> RelayReport {
        let health = self.broker_health(now);
        let status = self.status(now);
        let error = if health >= BrokerHealth::Stalled || status.standby {
            self.identity_conflict.as_deref().or(self.outage_error.as_deref())
        } else {
            status.last_error.as_deref().filter(|_| status.failing)
        };
        let error = error.map(str::to_owned);
        RelayReport { is_standby: self.is_standby(), is_broker_unavailable: health > BrokerHealth::Available, error }
    }

    fn update_role(&mut self, has_healthy_peer: bool, now: Instant) {
        let previous = self.standby.role();
        let health = self.broker_health(now);
        self.standby.on_renewed(health, has_healthy_peer, now);
        match (previous, self.standby.role()) {
            // The other relay may only have been the first to notice the end of an outage.
            (Role::Active, Role::Suspect) => self.breaker.probe_early(),
            (Role::Suspect, Role::Standby { until }) => {
                let error = self.outage_error.as_deref();
                let retry_in = until - now;
                tracing::warn!(relay = %self.id, error, ?retry_in, "cannot publish; leaving lanes to other relays");
            }
            (Role::Standby { .. }, Role::Active) => tracing::info!(relay = %self.id, "standby ended; claiming lanes"),
            _ => {}
        }
    }

    fn on_renewed(&mut self, result: Result<LeaseRenewal, StoreError>, now: Instant) {
        let Some(renewal) = self.check_lease_result("renew leases", result, now) else {
            self.status.database_unavailable = true;
            return;
        };
        for lease in self.leases.all() {
            self.check_ownership(lease, &renewal.owned);
        }
        // A relay without lanes has only recovered once a claim succeeds.
        self.status.database_unavailable &= self.leases.len() == 0;
        self.status.live_relays = renewal.peers.live.cast_unsigned() + 1;
        self.update_role(renewal.peers.healthy > 0, now);
        let was_draining: Vec<_> = self.leases.draining().collect();
        let is_standby = self.is_standby();
        self.leases.on_renewed(&renewal, is_standby, now);
        if self.standby.role() == Role::Suspect {
            self.leases.renew_by(now + self.config.lease / 6);
        }
        if was_draining.iter().any(|lease| self.leases.is_active(lease.lane)) {
            self.expect_events(now);
        }
        self.evict_lanes(self.leases.draining().map(|lease| lease.lane).collect::<Vec<_>>(), now);
    }

    fn on_claimed(&mut self, result: Result<Vec<Lease>, StoreError>, now: Instant) {
        self.status.database_unavailable = result.is_err() && self.leases.len() == 0;
        let Some(leases) = self.check_lease_result("claim lanes", result, now) else { return };
        metrics::count(&self.config.database, metrics::CLAIMED_LANES, &[], leases.len() as u64);
        self.leases.on_claimed(&leases, now);
        for lease in leases {
            self.holds.add_lane(lease, now);
            self.expect_events(now);
        }
    }

    fn on_lanes_released(&mut self, leases: &[Lease], result: Result<(), StoreError>, now: Instant) {
        if self.check_lease_result("release lanes", result, now).is_some() {
            tracing::info!(relay = %self.id, lanes = leases.len(), "lanes released");
            self.leases.on_released();
            for lease in leases {
                self.remove_lane(lease.lane);
            }
        }
    }

    fn check_lease_result<T>(&mut self, operation: &str, result: Result<T, StoreError>, now: Instant) -> Option<T> {
        if result.is_err() {
            self.leases.on_failure(now);
        }
        result.map_err(|error| self.report_database_error(operation, error)).ok()
    }

    /// Returns whether the database reported the lease's lane as `owned`, and abandons the lane if it did not.
    fn check_ownership(&mut self, lease: Lease, owned: &[i16]) -> bool {
        let is_owned = owned.contains(&lease.lane);
        if !is_owned && self.is_current(lease) {
            tracing::warn!(relay = %self.id, lane = lease.lane, "lease lost to another relay");
            self.status.lost_lanes += 1;
            metrics::count(&self.config.database, metrics::LOST_LANES, &[], 1);
            self.remove_lane(lease.lane);
        }
        is_owned
    }

    fn remove_lane(&mut self, lane: i16) {
        self.leases.remove(lane);
        self.scanner.reset_lane(lane);
        self.buffer.remove_lane(lane);
        self.completions.remove_lane(lane);
        self.holds.remove_lane(lane);
        self.breaker.remove_lane(lane);
    }

    /// Reads events again that have been queued for long, because they may have been erased meanwhile.
    fn evict_expired(&mut self, now: Instant) {
        let lanes = self.buffer.lanes_with(|event| event.read_at + MAX_BUFFER_AGE <= now);
        if !lanes.is_empty() {
            self.evict_lanes(lanes, now);
            self.expect_events(now);
        }
    }

    /// Drops the queued events of `lanes` from memory. They remain pending in the database.
    fn evict_lanes(&mut self, lanes: impl IntoIterator<Item = i16>, now: Instant) {
        for lane in lanes {
            self.buffer.evict_lane(lane);
            self.scanner.reset_lane(lane);
            // Scans do not return the heads of holds.
            self.holds.request_poll(now);
        }
        self.holds.retain_heads(|event_id| self.buffer.contains(event_id));
    }
}

/// Reading and backpressure.
impl RelayState {
    fn expect_events(&mut self, now: Instant) {
        self.status.caught_up = false;
        self.scanner.wake(now);
    }

    fn high_watermark(&self) -> usize {
        self.limits.high_watermark(self.leases.len())
    }

    /// Returns whether the buffer has space, and further events could be published or used as probes.
    fn needs_events(&self) -> bool {
        // Acknowledged events only keep their IDs in memory.
        let acknowledged = self.completions.len().min(self.config.fetch_size.saturating_mul(2));
        !self.is_stopping()
            && self.leases.active().next().is_some()
            && self.buffer.len().saturating_sub(acknowledged) <= self.high_watermark()
            && if self.breaker.is_open() {
                self.probe_search_reads > 0 || self.buffer.len() < self.wanted_probe_candidates()
            } else {
                self.buffer.bytes() <= self.limits.byte_watermark()
            }
    }

    /// Returns how many events to buffer while the circuit is open. Further large events would only be evicted.
    fn wanted_probe_candidates(&self) -> usize {
        if self.has_trimmed { 1 } else { self.limits.probe_candidates(self.breaker.failing_aggregates()) }
    }

    fn may_read(&self) -> bool {
        !self.scanner.is_in_flight() && self.needs_events()
    }

    fn next_read(&mut self, now: Instant) -> Option<Operation> {
        if !self.may_read() {
            return None;
        }
        let operation = if self.scanner.may_prefetch(now)
            && let Some((key, query)) = self.buffer.next_prefetch()
        {
            Operation::Prefetch(self.scanner.start_prefetch(key, query))
        } else if self.scanner.scan_at() <= now {
            self.probe_search_reads = self.probe_search_reads.saturating_sub(1);
            let lanes: Vec<_> =
                self.leases.active().map(|lease| (lease.lane, self.buffer.lane_len(lease.lane))).collect();
            Operation::Scan(self.scanner.start_scan(&lanes, self.buffer.known(), now))
        } else {
            return None;
        };
        self.buffer.on_read_started();
        Some(operation)
    }

    fn on_read_failed(&mut self, error: StoreError, now: Instant) {
        self.scanner.on_failure(now);
        self.report_database_error("read pending events", error);
    }

    fn on_scanned(&mut self, scan: Scan, mut page: Page<PendingRow>, now: Instant) {
        sort_sequences(&mut page.rows);
        let checks = self.scanner.predecessor_checks(&scan, &page);
        // Shutdown resets every lane, so none of the rows will be admitted.
        if checks.is_empty() || self.is_stopping() {
            self.admit_scan(&scan, page, Vec::new(), now);
        } else {
            self.commands.push_back(Command::Database(Operation::CheckPredecessors(scan, page, checks)));
        }
    }

    fn admit_scan(
        &mut self,
        scan: &Scan,
        mut page: Page<PendingRow>,
        pending_predecessors: Vec<(Uuid, Uuid)>,
        now: Instant,
    ) {
        // A predecessor that left the buffer during the read was completed, or has a hold that blocks the event.
        let out_of_order: HashSet<_> = pending_predecessors
            .into_iter()
            .filter(|(_, predecessor)| !self.buffer.is_duplicate(predecessor))
            .map(|(event_id, _)| event_id)
            .collect();
        let progress = self.scanner.advance(scan, &mut page, now);
        if progress != ScanProgress::Partial {
            self.probe_search_reads = 0;
        }
        self.buffer.reset_lane_overflows();
        let admission = self.admit(page.rows, &out_of_order, now);
        self.scanner.finish_scan(progress, admission.admitted, now);
        if !self.is_stopping() {
            self.status.caught_up = admission.deferred == 0 && self.scanner.has_seen_everything();
        }
    }

    fn on_prefetched(&mut self, prefetch: &Prefetch, page: Page<PendingRow>, now: Instant) {
        let Prefetch { query, key, generation } = prefetch;
        if self.scanner.generation(key.lane) != *generation || !self.is_active(key.lane) {
            return self.scanner.finish_prefetch(key.lane, 0);
        }
        let Page { mut rows, is_truncated } = page;
        let limit = if is_truncated { rows.len() } else { query.limit };
        // Only an unbroken continuation of the queue is safe without predecessor checks.
        let consecutive = rows.iter().zip(query.after + 1..).take_while(|(row, sequence)| {
            !row.is_held && row.event.as_ref().is_ok_and(|event| event.context.aggregate_sequence == *sequence)
        });
        rows.truncate(consecutive.count());
        let admitted = self.admit(rows, &HashSet::new(), now).admitted;
        self.scanner.finish_prefetch(key.lane, admitted);
        if admitted == limit {
            self.buffer.expect_more(key);
        } else {
            self.scanner.rescan(key.lane, now);
        }
    }

    /// Buffers the rows of one read. Once a row is deferred, so are the later rows of its aggregate.
    fn admit(&mut self, rows: Vec<PendingRow>, out_of_order: &HashSet<Uuid>, now: Instant) -> Admission {
        let mut quota = self.outage_quota();
        let mut admission = Admission::default();
        let mut deferred = HashSet::new();
        for PendingRow { lane, event_id, event, is_held, .. } in rows {
            if self.buffer.is_duplicate(&event_id) {
                continue;
            }
            let envelope = match event {
                Ok(envelope) => envelope,
                Err(corrupt) => {
                    self.report_corrupt_event(event_id, &corrupt.problem);
                    admission.deferred += 1;
                    continue;
                }
            };
            let key = SequenceKey::of(lane, &envelope.context);
            let event = BufferedEvent { envelope, hold: None, read_at: now };
            let is_out_of_order = out_of_order.contains(&event_id);
            if is_out_of_order && !self.breaker.is_open() {
                self.buffer.record_gap(&key);
            }
            let is_blocked = is_out_of_order
                || deferred.contains(&key)
                || self.holds.is_unwritten(&key)
                || self.scanner.is_invalidated(&key);
            if !is_held && self.try_make_space(quota.as_mut(), &key, is_blocked) {
                self.scanner.on_admitted(lane, &event.envelope.context);
                self.buffer.insert(key, event);
                admission.admitted += 1;
            } else {
                if is_held && let Some(lease) = self.leases.get(lane) {
                    self.holds.queue_blocked(LeasedEvent { lease, event_id });
                }
                deferred.insert(key);
                admission.deferred += 1;
            }
        }
        let evicted = self.trim_buffer();
        Admission { admitted: admission.admitted.saturating_sub(evicted), deferred: admission.deferred + evicted }
    }

    /// Limits the size of the buffer while the circuit is open. Returns the number of evicted events.
    ///
    /// Events are admitted first and trimmed afterwards, so that better probe candidates replace those that failed.
    fn trim_buffer(&mut self) -> usize {
        if !self.breaker.is_open() {
            return 0;
        }
        let before = self.buffer.len();
        for (key, last) in self.buffer.trim(self.limits.unavailable_bytes(), |key| self.breaker.probe_rank(key)) {
            self.scanner.on_evicted(key.lane, &last.envelope.context);
            self.scanner.on_unavailable_row(key.lane);
            self.scanner.invalidate(key);
        }
        let evicted = before - self.buffer.len();
        if evicted > 0 {
            self.has_trimmed = true;
            self.holds.retain_heads(|event_id| self.buffer.contains(event_id));
        }
        evicted
    }

    /// Reserves space for an event in its queue and in the quota, or records why there is none.
    fn try_make_space(&mut self, quota: Option<&mut OutageQuota>, key: &SequenceKey, is_blocked: bool) -> bool {
        let queue = self.buffer.queue_info(key);
        if queue.is_truncated {
            self.scanner.on_unavailable_row(key.lane);
        }
        if queue.is_full {
            self.buffer.record_overflow(key);
        }
        if queue.is_full || is_blocked {
            return false;
        }
        let has_space = self.try_reserve(quota, key, !queue.is_active);
        if !has_space {
            self.scanner.on_unavailable_row(key.lane);
        }
        has_space
    }

    fn try_reserve(&self, quota: Option<&mut OutageQuota>, key: &SequenceKey, is_head: bool) -> bool {
        quota.is_none_or(|quota| quota.try_reserve(&key.name, self.breaker.is_failing_type(key), is_head))
    }

    /// Returns `None` while the circuit is closed.
    fn outage_quota(&self) -> Option<OutageQuota> {
        self.breaker.is_open().then(|| {
            let types = self.buffer.waiting().map(|key| Arc::clone(&key.name)).collect();
            OutageQuota::new(self.config.fetch_size.saturating_sub(self.buffer.len()), types)
        })
    }
}

/// Publishing.
impl RelayState {
    fn next_batch(&mut self, now: Instant) -> Option<Batch> {
        let is_stopping = self.is_stopping();
        let breaker = &mut self.breaker;
        if is_stopping || !breaker.permits_publish(now) || breaker.in_flight() >= self.config.max_in_flight {
            return None;
        }
        let probe_rank = breaker.is_open().then_some(|key: &SequenceKey| breaker.probe_rank(key));
        let (key, events) = self.buffer.next(|lane| self.leases.may_publish(lane, now), probe_rank.as_ref())?;
        let lease = self.leases.get(key.lane)?;
        breaker.on_started(&key);
        Some(Batch { key, lease, events, started_at: now })
    }

    fn on_published(&mut self, batch: Batch, acknowledged: usize, result: Result<(), PublishError>, now: Instant) {
        let Batch { key, lease, mut events, started_at } = batch;
        let failed = events.split_off(acknowledged.min(events.len()));

        // The result shows the state of the broker even if the lease is stale.
        let breaker = &mut self.breaker;
        let has_recovered = breaker.is_open() && acknowledged > 0;
        breaker.on_finished();
        if acknowledged > 0 {
            breaker.record_success(&key, started_at);
        }
        let failure =
            result.err().map(|error| (breaker.record_failure(&self.config, &key, &error, started_at, now), error));
        if has_recovered {
            tracing::info!(relay = %self.id, "broker is available again");
            self.buffer.on_recovered();
            if std::mem::take(&mut self.has_trimmed) {
                self.holds.request_poll(now);
            }
            self.standby.on_recovered();
            for lease in self.leases.active() {
                self.scanner.rescan(lease.lane, now);
            }
        }

        let is_current = self.is_current(lease);
        if is_current {
            self.acknowledge(&key, lease, &events, now);
        }
        match failure {
            Some((Failure::Outage(outage), error)) => return self.on_outage(key, failed, outage, &error, now),
            _ if !is_current => {}
            Some((Failure::Rejected, error)) => self.on_rejected(&key, &failed, &error),
            Some((Failure::Isolated(delay), error)) => self.on_isolated(&key, &failed, &error, delay),
            None if self.buffer.needs_rescan(&key) => self.scanner.rescan(key.lane, now),
            None => {
                if let Some(last) = events.last() {
                    self.buffer.request_prefetch(&key, last);
                }
            }
        }
        self.buffer.finish_batch(key, Vec::new());
    }

    fn acknowledge(&mut self, key: &SequenceKey, lease: Lease, events: &[BufferedEvent], now: Instant) {
        for event in events {
            self.buffer.release_bytes(event.id());
            if event.hold.is_some() {
                self.holds.queue_confirmation(event.to_head(key, lease));
            } else {
                self.completions.push(LeasedEvent { lease, event_id: event.id() }, now);
            }
        }
    }

    fn on_outage(
        &mut self,
        key: SequenceKey,
        failed: Vec<BufferedEvent>,
        outage: Outage,
        error: &PublishError,
        now: Instant,
    ) {
        metrics::count(&self.config.database, metrics::UNAVAILABLE, &[], 1);
        let reason = match error {
            PublishError::Rejected { .. } => "consecutive rejections of different aggregates indicate an outage",
            PublishError::Unavailable { .. } => "the broker is unavailable",
        };
        // The cause of an unavailable broker is stored nowhere else, so it stays visible.
        let (stored, error) = if let (PublishError::Rejected { .. }, Some(head)) = (error, failed.first()) {
            self.record_event_error(reason, head, error)
        } else {
            let text = self.record_error(reason, error);
            (text.clone(), text)
        };
        self.outage_error.clone_from(&self.status.last_error);
        if outage != Outage::AlreadyKnown {
            tracing::warn!(relay = %self.id, reason, error, "publishing paused; retrying with backoff");
            self.probe_search_reads = PROBE_SEARCH_READS;
        }
        if self.is_active(key.lane)
            && let Some(head) = failed.first()
            && self.breaker.record_suspect(&self.config, &key, now)
        {
            let event_id = head.id();
            tracing::warn!(relay = %self.id, %event_id, error, "publish keeps failing; storing the event's error");
            self.hold(&key, &failed, HoldDecision::retry(head.attempts(), Duration::ZERO), Some(stored));
            return self.buffer.finish_batch(key, Vec::new());
        }
        self.buffer.finish_batch(key.clone(), failed);
        if !self.is_active(key.lane) {
            self.evict_lanes([key.lane], now);
        } else if outage == Outage::ProbeFailed
            && let Some(last) = self.buffer.truncate(&key)
        {
            self.scanner.on_evicted(key.lane, &last.envelope.context);
            self.scanner.invalidate(key);
        }
        if outage == Outage::ProbeFailed {
            // A slow probe can be in flight at every renewal.
            self.evict_expired(now);
            // Keep the buffer through a short outage. Evict it once no buffered type is left to probe with.
            if self.buffer.len() > self.high_watermark()
                && self.buffer.waiting().all(|key| self.breaker.is_failing_type(key))
            {
                self.evict_lanes(self.buffer.waiting().map(|key| key.lane).collect::<BTreeSet<_>>(), now);
                self.scanner.wake(now);
            }
        }
        self.trim_buffer();
    }

    fn on_rejected(&mut self, key: &SequenceKey, failed: &[BufferedEvent], error: &PublishError) {
        let Some(head) = failed.first() else { return };
        let event_id = head.id();
        let attempt = head.attempts().saturating_add(1);
        let (text, shown) = self.record_event_error(&format!("event {event_id} was rejected"), head, error);
        tracing::warn!(relay = %self.id, %event_id, attempt, error = shown, "event rejected; parking it");
        self.status.rejected += 1;
        metrics::count(&self.config.database, metrics::REJECTED, &[], 1);
        let decision = HoldDecision::after_rejection(&self.config.retries, attempt, error);
        self.hold(key, failed, decision, Some(text));
    }

    fn on_isolated(&mut self, key: &SequenceKey, failed: &[BufferedEvent], error: &PublishError, delay: Duration) {
        let Some(head) = failed.first() else { return };
        let event_id = head.id();
        let context = format!("event {event_id} keeps failing while other events succeed");
        let (stored, error) = self.record_event_error(&context, head, error);
        tracing::warn!(
            relay = %self.id, %event_id, error, retry_in = ?delay,
            "publish keeps failing while other events succeed; parking it"
        );
        self.hold(key, failed, HoldDecision::retry(head.attempts(), delay), Some(stored));
    }

    fn on_completed(&mut self, events: Vec<LeasedEvent>, result: Result<Vec<i16>, StoreError>, now: Instant) {
        let owned = match result {
            Ok(owned) => owned,
            Err(error) => {
                self.completions.on_failure(events, now);
                return self.report_database_error("complete published events", error);
            }
        };
        self.completions.on_success();
        let mut published = 0;
        for event in events {
            self.buffer.remove(event.event_id);
            if self.check_ownership(event.lease, &owned) {
                self.holds.on_completed(event);
                published += 1;
            }
        }
        self.status.published += published;
        metrics::count(&self.config.database, metrics::PUBLISHED, &[], published);
    }
}

/// Holds.
impl RelayState {
    /// Polls wait for lease operations, which keeps an idle relay's use of connections low.
    fn may_poll_holds(&self) -> bool {
        !self.leases.is_in_flight() && self.needs_events()
    }

    /// After a failed renewal, hold operations wait for a successful one. They lock their lane while they wait for a
    /// repair's row lock, so each of their retries could make the next renewal time out too.
    fn may_update_holds(&self) -> bool {
        !self.status.database_unavailable || self.is_stopping()
    }

    fn next_hold_operation(&mut self, now: Instant) -> Option<Operation> {
        if !self.may_update_holds() {
            return None;
        }
        self.holds.next_operation(self.may_poll_holds(), self.leases.active(), now)
    }

    /// Moves `events` and the rest of their queue into a hold whose head is the first of them.
    fn hold(&mut self, key: &SequenceKey, events: &[BufferedEvent], decision: HoldDecision, error: Option<String>) {
        let (Some(head), Some(lease)) = (events.first(), self.leases.get(key.lane)) else { return };
        let queued = self.buffer.take_queue(key);
        self.scanner.on_evicted(key.lane, &queued.back().or(events.last()).unwrap_or(head).envelope.context);
        let HoldDecision { state, attempts, retry_after } = decision;
        let event_type = head.envelope.event_type.clone();
        let events: Vec<_> = events.iter().chain(&queued).map(BufferedEvent::id).collect();
        for event_id in &events {
            self.buffer.release_bytes(*event_id);
        }
        // The marker of a local event always differs from the log, and has no content that an error could quote.
        let content_hash = (error.is_some() && head.envelope.event_type != LOCAL_EVENT)
            .then(|| content_hash(&head.envelope.payload, &head.envelope.context.headers));
        let sequence = head.sequence();
        let head = head.to_head(key, lease);
        let hold = NewHold { head, sequence, state, attempts, retry_after, error, content_hash, events };
        self.holds.queue_write(PendingHold { hold, event_type, is_isolated: false });
    }

    fn check_hold_result<T>(&mut self, operation: &str, result: Result<T, StoreError>, now: Instant) -> Option<T> {
        self.holds.on_finished(result.is_ok(), now);
        result.map_err(|error| self.report_database_error(operation, error)).ok()
    }

    fn on_holds_written(&mut self, write: HoldWrite, result: Result<WriteResult, StoreError>, now: Instant) {
        let Some(WriteResult { owned, repaired }) = self.check_hold_result("park events", result, now) else {
            return self.holds.retry_write(write);
        };
        for event in write.blocked {
            self.check_ownership(event.lease, &owned);
        }
        for PendingHold { hold, event_type, .. } in write.holds {
            let Head { key, lease, event_id, .. } = hold.head;
            if !self.check_ownership(lease, &owned) {
                continue;
            }
            for event_id in hold.events {
                self.buffer.remove(event_id);
            }
            let is_repaired = repaired.contains(&event_id);
            self.holds
                .on_written(&key, if is_repaired { Some(now) } else { hold.retry_after.map(|delay| now + delay) });
            // The running read may predate the hold.
            self.scanner.invalidate(key);
            if hold.state == HoldState::Quarantined && !is_repaired {
                self.status.quarantined += 1;
                metrics::count(&self.config.database, metrics::QUARANTINED, &[("event_type", &event_type)], 1);
                let error = redacted_error(Some(&event_type), &hold.error.unwrap_or_default());
                tracing::error!(
                    relay = %self.id, %event_id, ?event_type, attempts = hold.attempts, ?error,
                    "event quarantined; later events of its aggregate are parked until it is repaired"
                );
            }
        }
    }

    fn on_holds_polled(&mut self, leases: &[Lease], result: Result<Page<DueHold>, StoreError>, now: Instant) {
        let Some(page) = self.check_hold_result("read parked events", result, now) else { return };
        self.probe_search_reads = self.probe_search_reads.saturating_sub(1);
        self.holds.on_polled(&page, now);
        let mut quota = self.outage_quota();
        for due in page.rows {
            let Some(&lease) = leases.iter().find(|lease| lease.lane == due.key.lane && self.is_active(lease.lane))
            else {
                continue;
            };
            let is_outdated = self.holds.is_outdated(&due);
            let DueHold { key, event_id, attempts, retry_at, head } = due;
            match head.map(|row| row.event) {
                None => self.holds.queue_release(lease, key),
                Some(_) if is_outdated => {}
                Some(Err(corrupt)) => self.report_corrupt_event(event_id, &corrupt.problem),
                Some(Ok(envelope)) => {
                    let hold = Some(HoldInfo { attempts, version: retry_at });
                    let event = BufferedEvent { envelope, hold, read_at: now };
                    let is_next_probe = event.envelope.event_type == SKIPPED_EVENT && self.breaker.record_skip(&key);
                    if self.buffer.contains(&event_id) {
                        self.holds.track_head(event_id, key.clone());
                        self.buffer.replace(key, event);
                    } else if is_next_probe || self.try_reserve(quota.as_mut(), &key, true) {
                        self.holds.track_head(event_id, key.clone());
                        self.buffer.insert(key, event);
                    }
                }
            }
        }
        self.trim_buffer();
    }

    fn on_heads_confirmed(&mut self, heads: Vec<(Head, Confirmation)>, result: Result<(), StoreError>, now: Instant) {
        self.check_hold_result("record the publication of parked events", result, now);
        for (head, confirmation) in heads {
            let Head { lease, event_id, .. } = head;
            match confirmation {
                Confirmation::Confirmed => self.completions.push(LeasedEvent { lease, event_id }, now),
                Confirmation::Outdated => {
                    self.buffer.remove(event_id);
                    self.holds.request_poll(now);
                }
                Confirmation::Unknown => self.holds.queue_confirmation(head),
            }
        }
    }

    fn on_hold_released(
        &mut self,
        lease: Option<Lease>,
        key: SequenceKey,
        result: Result<ReleaseProgress, StoreError>,
        now: Instant,
    ) {
        let was_failing = self.holds.backoff().is_retrying(self.config.lease, now);
        let progress = self.check_hold_result("release parked events", result, now);
        let Some(lease) = lease else { return };
        // Shutdown does not wait for a long or repeatedly failing release. The lane's next owner continues it.
        let continues = match progress {
            None => !(self.is_stopping() && was_failing),
            Some(ReleaseProgress::LeaseLost) => {
                self.check_ownership(lease, &[]);
                false
            }
            Some(progress) => {
                self.status.caught_up = false;
                self.scanner.rescan(lease.lane, now);
                progress == ReleaseProgress::Partial && !self.is_stopping()
            }
        };
        if continues {
            self.holds.queue_release(lease, key);
        }
    }

    fn on_swept(&mut self, leases: Vec<Lease>, result: Result<u64, StoreError>, now: Instant) {
        match self.check_hold_result("check for events parked without a cause", result, now) {
            None => self.holds.retry_sweep(leases),
            Some(0) => {}
            Some(events) => {
                tracing::error!(relay = %self.id, events, "released events that were parked without a cause");
                self.scanner.wake(now);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{db::Dialect, event::Envelope, store::outbox::lanes::Peers};

    #[test]
    fn queued_events_expire_even_while_the_database_is_unavailable() {
        let read_at = Instant::now();
        let topology = Topology { dialect: Dialect::MySql, lanes: 1, max_batch_size: 1 };
        let mut state = RelayState::new("relay".into(), RelayConfig::default(), topology, read_at);
        let envelope = Envelope::new("card.charged", 1, serde_json::json!({}));
        let key = SequenceKey::of(0, &envelope.context);
        state.buffer.insert(key, BufferedEvent { envelope, hold: None, read_at });
        for (age, expected) in [(MAX_BUFFER_AGE / 2, 1), (MAX_BUFFER_AGE, 0)] {
            state.handle(Input::Renewed(Err(StoreError::TimedOut(Duration::ZERO))), read_at + age);
            assert_eq!(state.buffered_events(), expected);
        }
    }

    #[test]
    fn relay_claims_lanes_only_while_its_broker_is_not_refused() {
        let now = Instant::now();
        let topology = Topology { dialect: Dialect::MySql, lanes: 1, max_batch_size: 1 };
        let mut state = RelayState::new("relay".into(), RelayConfig::default(), topology, now);
        for conflict in [Some("another broker"), None] {
            state.handle(Input::Identified(conflict.map(Arc::from)), now);
            let Some(Command::Database(Operation::Renew(_, report))) = state.next_command(now) else {
                unreachable!("the change should be reported immediately");
            };
            assert_eq!(report.is_standby, conflict.is_some());
            assert_eq!(report.error.as_deref(), conflict);
            state.handle(Input::Renewed(Ok(LeaseRenewal { peers: Peers::default(), owned: Vec::new() })), now);
            let is_claiming = matches!(state.next_command(now), Some(Command::Database(Operation::Claim { .. })));
            assert_eq!(is_claiming, conflict.is_none());
        }
    }

    #[test]
    fn hold_operations_wait_for_the_retry_of_a_failed_renewal() {
        let start = Instant::now();
        let topology = Topology { dialect: Dialect::MySql, lanes: 1, max_batch_size: 1 };
        let mut state = RelayState::new("relay".into(), RelayConfig::default(), topology, start);
        // Handles an input, and returns whether a hold operation starts within the next second.
        let mut starts_hold_operation = |seconds, input| {
            let now = start + Duration::from_secs(seconds);
            state.handle(input, now);
            let commands: Vec<_> = std::iter::from_fn(|| state.next_command(now + Duration::from_secs(1))).collect();
            commands
                .iter()
                .any(|command| matches!(command, Command::Database(Operation::Sweep(_) | Operation::PollHolds { .. })))
        };
        let renewed = || Input::Renewed(Ok(LeaseRenewal { peers: Peers::default(), owned: vec![0] }));
        let lease = Lease { lane: 0, fence: 1 };
        let timeout = || StoreError::TimedOut(Duration::ZERO);
        starts_hold_operation(0, renewed());
        assert!(starts_hold_operation(1, Input::Claimed(Ok(vec![lease]))));
        starts_hold_operation(8, Input::Renewed(Err(timeout())));
        assert!(!starts_hold_operation(8, Input::Swept(vec![lease], Err(timeout()))));
        assert!(starts_hold_operation(10, renewed()));
    }
}
