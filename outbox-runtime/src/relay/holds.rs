//! Schedules the operations on `outbox_holds`.
//!
//! A hold is *written* when its head fails. *Polling* returns the head once it is due. After the broker
//! acknowledges the head, the relay *confirms* that no repair intervened, completes the head and *releases* the hold.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use chrono::{DateTime, Utc};
use hashbrown::{HashMap, HashSet};
use tokio::time::Instant;
use uuid::Uuid;

use super::types::{HoldWrite, Operation, PendingHold};
use crate::{
    backoff::FailureBackoff,
    store::outbox::{
        completion::LeasedEvent,
        holds::{DueHold, Head, SequenceKey},
        lanes::Lease,
        payloads::Page,
    },
};

/// Maximum number of holds per operation, where each needs its own statement or a place in the buffer.
const MAX_BATCH: usize = 256;
/// Maximum number of blocked events per write. These share one statement.
const MAX_BULK: usize = 5_000;
/// Maximum number of blocked events waiting to be flagged. A later scan finds the rest.
const MAX_BLOCKED: usize = 20_000;
/// Maximum number of consecutive writes while other operations are due.
const MAX_CONSECUTIVE_WRITES: u32 = 4;
/// Maximum number of retry timers. The periodic poll finds the holds without one.
const MAX_TIMERS: usize = 10_000;
/// Bounds how long a repair in another process goes unnoticed.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct Holds {
    is_in_flight: bool,
    backoff: FailureBackoff,

    writes: VecDeque<PendingHold>,
    /// The aggregates with a queued or running write.
    unwritten: HashSet<SequenceKey>,
    blocked: BTreeSet<LeasedEvent>,
    /// Halved after a failure, in case the transaction timed out.
    write_size: usize,
    consecutive_writes: u32,

    /// The heads in the buffer.
    heads: HashMap<Uuid, SequenceKey>,
    unconfirmed: Vec<Head>,
    releases: VecDeque<(Lease, SequenceKey)>,
    /// The lane of the running release.
    releasing: Option<i16>,

    unswept: BTreeSet<Lease>,
    sweep_size: usize,
    /// Makes sweeps and due polls alternate.
    swept_since_poll: bool,

    timers: BTreeSet<Instant>,
    poll_at: Instant,
    poll_bytes: usize,
    poll_cursor: Option<(DateTime<Utc>, Uuid)>,
    /// Heads that the running poll may still report as pending.
    completed_since_poll: HashSet<Uuid>,
}

impl Holds {
    pub(super) fn new(poll_bytes: usize, now: Instant) -> Self {
        Self {
            is_in_flight: false,
            backoff: FailureBackoff::default(),
            writes: VecDeque::new(),
            unwritten: HashSet::new(),
            blocked: BTreeSet::new(),
            write_size: MAX_BATCH,
            consecutive_writes: 0,
            heads: HashMap::new(),
            unconfirmed: Vec::new(),
            releases: VecDeque::new(),
            releasing: None,
            unswept: BTreeSet::new(),
            sweep_size: usize::MAX,
            swept_since_poll: false,
            timers: BTreeSet::new(),
            poll_at: now,
            poll_bytes,
            poll_cursor: None,
            completed_since_poll: HashSet::new(),
        }
    }

    pub(super) fn backoff(&self) -> &FailureBackoff {
        &self.backoff
    }

    /// Returns whether every publish result has been recorded in the database.
    pub(super) fn is_flushed(&self) -> bool {
        !self.is_in_flight && self.writes.is_empty() && self.unconfirmed.is_empty() && self.releases.is_empty()
    }

    /// Returns whether the release of a hold in `lane` is queued or running.
    pub(super) fn is_releasing(&self, lane: i16) -> bool {
        self.releasing == Some(lane) || self.releases.iter().any(|(lease, _)| lease.lane == lane)
    }

    /// Returns whether the aggregate has a hold that reads may not see yet.
    pub(super) fn is_unwritten(&self, key: &SequenceKey) -> bool {
        self.unwritten.contains(key)
    }

    /// Returns whether a polled hold has changed since the poll started, or is about to.
    pub(super) fn is_outdated(&self, hold: &DueHold) -> bool {
        self.is_unwritten(&hold.key) || self.completed_since_poll.contains(&hold.event_id)
    }

    pub(super) fn queue_write(&mut self, pending: PendingHold) {
        self.unwritten.insert(pending.hold.head.key.clone());
        for event_id in &pending.hold.events {
            self.heads.remove(event_id);
        }
        self.writes.push_back(pending);
    }

    pub(super) fn queue_blocked(&mut self, event: LeasedEvent) {
        if self.blocked.len() < MAX_BLOCKED {
            self.blocked.insert(event);
        }
    }

    pub(super) fn queue_confirmation(&mut self, head: Head) {
        self.unconfirmed.push(head);
    }

    pub(super) fn queue_release(&mut self, lease: Lease, key: SequenceKey) {
        if !self.releases.iter().any(|(_, queued)| *queued == key) {
            self.releases.push_back((lease, key));
        }
    }

    pub(super) fn request_poll(&mut self, now: Instant) {
        self.poll_at = now;
    }

    pub(super) fn track_head(&mut self, event_id: Uuid, key: SequenceKey) {
        self.heads.insert(event_id, key);
    }

    pub(super) fn retain_heads(&mut self, is_buffered: impl Fn(&Uuid) -> bool) {
        self.heads.retain(|event_id, _| is_buffered(event_id));
    }

    pub(super) fn add_lane(&mut self, lease: Lease, now: Instant) {
        self.unswept.insert(lease);
        self.request_poll(now);
    }

    pub(super) fn remove_lane(&mut self, lane: i16) {
        self.writes.retain(|pending| pending.hold.head.key.lane != lane);
        self.unwritten.retain(|key| key.lane != lane);
        self.blocked.retain(|event| event.lease.lane != lane);
        self.heads.retain(|_, key| key.lane != lane);
        self.unconfirmed.retain(|head| head.key.lane != lane);
        self.releases.retain(|(lease, _)| lease.lane != lane);
        self.unswept.retain(|lease| lease.lane != lane);
    }

    /// Returns when the next operation is due. Polls and sweeps only count if `may_poll` is set.
    pub(super) fn deadline(&self, may_poll: bool, now: Instant) -> Option<Instant> {
        if self.is_in_flight {
            return None;
        }
        let has_work = !self.is_flushed() || !self.blocked.is_empty() || (may_poll && !self.unswept.is_empty());
        let due = if has_work { now } else { may_poll.then(|| self.next_poll())? };
        Some(self.backoff.delay(due))
    }

    fn next_poll(&self) -> Instant {
        self.timers.first().map_or(self.poll_at, |timer| self.poll_at.min(*timer))
    }

    /// Starts the next operation if one is due. A poll covers the `active` lanes.
    pub(super) fn next_operation(
        &mut self,
        may_poll: bool,
        active: impl Iterator<Item = Lease>,
        now: Instant,
    ) -> Option<Operation> {
        if self.deadline(may_poll, now)? > now {
            return None;
        }
        self.is_in_flight = true;
        if !self.unconfirmed.is_empty() {
            let count = self.unconfirmed.len().min(MAX_BATCH);
            return Some(Operation::ConfirmHeads(self.unconfirmed.drain(..count).collect()));
        }

        let poll_is_due = may_poll && self.next_poll() <= now;
        // A release must not overtake a write for the same aggregate.
        let release = self.releases.iter().position(|(_, key)| !self.unwritten.contains(key));
        let must_yield = self.consecutive_writes >= MAX_CONSECUTIVE_WRITES && (poll_is_due || release.is_some());
        let has_writes = !self.writes.is_empty() || !self.blocked.is_empty();
        if has_writes && !must_yield {
            self.consecutive_writes = self.consecutive_writes.saturating_add(1);
            return Some(Operation::WriteHolds(self.take_writes()));
        }
        self.consecutive_writes = 0;
        if let Some((lease, key)) = release.and_then(|index| self.releases.remove(index)) {
            self.releasing = Some(lease.lane);
            return Some(Operation::ReleaseHold(lease, key));
        }

        self.swept_since_poll = !(self.unswept.is_empty() || (self.swept_since_poll && poll_is_due));
        if self.swept_since_poll {
            return Some(Operation::Sweep((0..self.sweep_size).map_while(|_| self.unswept.pop_first()).collect()));
        }
        self.timers = self.timers.split_off(&(now + Duration::from_nanos(1)));
        self.poll_at = now + POLL_INTERVAL;
        self.completed_since_poll.clear();
        let after = self.poll_cursor.take();
        Some(Operation::PollHolds { leases: active.collect(), limit: MAX_BATCH, max_bytes: self.poll_bytes, after })
    }

    fn take_writes(&mut self) -> HoldWrite {
        let limit = if self.write_size > 1 { MAX_BULK * self.write_size / MAX_BATCH } else { 1 };
        let count = if self.blocked.is_empty() && self.writes.front().is_some_and(|first| first.is_isolated) {
            1
        } else {
            self.writes.iter().take(self.write_size).take_while(|pending| !pending.is_isolated).count()
        };
        let blocked = (0..limit).map_while(|_| self.blocked.pop_first()).collect();
        HoldWrite { holds: self.writes.drain(..count).collect(), blocked }
    }

    /// Ends the running operation, whatever its kind.
    pub(super) fn on_finished(&mut self, succeeded: bool, now: Instant) {
        self.is_in_flight = false;
        self.releasing = None;
        if succeeded {
            self.write_size = (self.write_size + self.write_size / 8 + 1).min(MAX_BATCH);
            self.backoff.reset();
        } else {
            self.backoff.record_failure(now);
        }
    }

    pub(super) fn on_written(&mut self, key: &SequenceKey, due_at: Option<Instant>) {
        self.unwritten.remove(key);
        self.timers.extend(due_at);
        if self.timers.len() > MAX_TIMERS {
            self.timers.pop_last();
        }
    }

    /// Queues a failed write again. A hold that failed on its own moves to the back, so that it blocks no others.
    pub(super) fn retry_write(&mut self, HoldWrite { mut holds, blocked }: HoldWrite) {
        self.blocked.extend(blocked);
        if let [only] = &mut *holds {
            only.is_isolated = true;
            self.writes.extend(holds);
        } else {
            self.write_size = (self.write_size / 2).max(1);
            for pending in holds.into_iter().rev() {
                self.writes.push_front(pending);
            }
        }
    }

    /// Queues a failed sweep again in smaller parts, in case it timed out.
    pub(super) fn retry_sweep(&mut self, leases: Vec<Lease>) {
        self.sweep_size = (leases.len() / 8).max(1);
        self.unswept.extend(leases);
    }

    /// Queues the release of the event's hold, if the event is a head.
    pub(super) fn on_completed(&mut self, event: LeasedEvent) {
        if let Some(key) = self.heads.remove(&event.event_id) {
            self.completed_since_poll.insert(event.event_id);
            self.queue_release(event.lease, key);
        }
    }

    /// Requests the next page if this one was full.
    pub(super) fn on_polled(&mut self, page: &Page<DueHold>, now: Instant) {
        if let Some(last) = page.rows.last().filter(|_| page.is_truncated || page.rows.len() >= MAX_BATCH) {
            self.poll_cursor = Some((last.retry_at, last.event_id));
            self.request_poll(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_events_are_flagged_in_smaller_batches_after_a_failure() {
        let mut holds = Holds::new(usize::MAX, Instant::now());
        for id in 0..10_000 {
            holds.queue_blocked(LeasedEvent { lease: Lease { lane: 0, fence: 1 }, event_id: Uuid::from_u128(id) });
        }
        for expected in [5_000, 2_500, 1_250] {
            let write = holds.take_writes();
            assert_eq!(write.blocked.len(), expected);
            holds.retry_write(write);
        }
    }
}
