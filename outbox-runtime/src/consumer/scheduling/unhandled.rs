//! Keeps the events for which a consumer has no handler from costing a transaction each.
//!
//! Events of an aggregate that it reads must advance the position, so they are collected into batches. Events of other
//! aggregates are only acknowledged. A newer release may have begun to read them, so they wait until the consumer's
//! record has been read again. A handled erasure of such an aggregate waits with them, so that it cannot overtake an
//! event that turns out to be needed, and is then applied.

use std::{collections::HashSet, hash::BuildHasher as _, mem, sync::Arc, time::Duration};

use tokio::time::Instant;

use super::scheduler::{Scheduler, UnackedDelivery};
use crate::{
    clock,
    consumer::base::types::Interest,
    event::{Envelope, UNREADABLE_EVENT},
    store::{inbox::record::Record, outbox::history::MAX_CLOCK_SKEW},
};

/// How long events wait for others to share their transaction, or their read of the record.
const BATCH_DELAY: Duration = Duration::from_millis(100);
pub(crate) const FILTER_DELAY: Duration = Duration::from_secs(1);
const MAX_BATCHED: usize = 256;
const MAX_FILTERED: usize = 4_096;

/// Returns whether the event belongs to an aggregate that the consumer does not read.
pub(crate) fn is_filtered(record: &Record, event: &Envelope) -> bool {
    let context = &event.context;
    !record.coverage.reads(context.ordering_key().name) && !context.is_foreign() && event.event_type != UNREADABLE_EVENT
}

pub(crate) struct Unhandled {
    record: Record,
    /// Whether deliveries may wait. A broker could withhold later ones meanwhile.
    may_wait: bool,
    batched: Vec<UnackedDelivery>,
    /// The hashes of the ordering keys in `batched`, and of some earlier ones. Other keys need no search.
    batched_keys: HashSet<u64>,
    batch_at: Instant,
    filtered: Vec<UnackedDelivery>,
    /// Whether one of `filtered` has a handler, so that later events must not overtake it.
    has_handled: bool,
    check_at: Instant,
    step: CheckPhase,
}

enum CheckPhase {
    Idle,
    /// The record is being read for this many of the filtered deliveries.
    Checking(usize),
    Confirmed(Vec<UnackedDelivery>),
    Acknowledging,
}

impl Unhandled {
    pub(crate) fn new(record: Record, may_wait: bool, now: Instant) -> Self {
        Self {
            record,
            may_wait,
            batched: Vec::new(),
            batched_keys: HashSet::new(),
            batch_at: now,
            filtered: Vec::new(),
            has_handled: false,
            check_at: now,
            step: CheckPhase::Idle,
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.has_handled || self.filtered.len() >= MAX_FILTERED
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.step, CheckPhase::Idle)
    }

    /// Returns the earliest time at which a waiting delivery was read from a log.
    pub(crate) fn oldest_read(&self) -> Option<Instant> {
        self.batched.iter().chain(&self.filtered).filter_map(|delivery| delivery.read_at).min()
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        let batch_at = (!self.batched.is_empty()).then_some(self.batch_at);
        let check_at = (!self.filtered.is_empty() && self.is_idle()).then_some(self.check_at);
        batch_at.into_iter().chain(check_at).min()
    }

    /// Keeps a delivery, or passes it to the scheduler after the earlier ones of its aggregate.
    pub(crate) fn push(&mut self, mut delivery: UnackedDelivery, scheduler: &mut Scheduler, now: Instant) {
        let event = delivery.event();
        let is_unread = is_filtered(&self.record, &event);
        // An awaited event must keep its place, which a batch does only within the aggregate. The database's clock
        // decides when the wait ends.
        let may_be_awaited = (is_unread || self.record.is_projection())
            && !self.record.wait_at(&event).is_over(clock::now() - MAX_CLOCK_SKEW);
        let coverage = &self.record.coverage;
        if may_be_awaited || coverage.handles(&event.event_type) || coverage.is_handled_erasure(&event) {
            delivery.interest = Interest::Handled;
        }
        if is_unread {
            if self.filtered.is_empty() {
                self.check_at = now + FILTER_DELAY;
            }
            self.has_handled |= delivery.interest == Interest::Handled;
            return self.filtered.push(delivery);
        }
        let is_unhandled = delivery.interest == Interest::Unhandled;
        let key = event.context.ordering_key();
        if is_unhandled && self.may_wait && self.batched.len() < MAX_BATCHED {
            if self.batched.is_empty() {
                self.batch_at = now + BATCH_DELAY;
                self.batched_keys.clear();
            }
            let hash = self.batched_keys.hasher().hash_one(key);
            self.batched_keys.insert(hash);
            return self.batched.push(delivery);
        }
        if is_unhandled {
            self.release_batch(scheduler, true, now);
        } else if !self.batched.is_empty() && self.batched_keys.contains(&self.batched_keys.hasher().hash_one(key)) {
            for earlier in self.batched.extract_if(.., |other| other.event().context.ordering_key() == key) {
                scheduler.push_delivery(earlier);
            }
        }
        scheduler.push_delivery(delivery);
    }

    /// Passes the unhandled events to the scheduler once they have waited long enough.
    pub(crate) fn release_batch(&mut self, scheduler: &mut Scheduler, must_hurry: bool, now: Instant) {
        if must_hurry || self.batch_at <= now {
            self.batched.drain(..).for_each(|delivery| scheduler.push_delivery(delivery));
        }
    }

    /// Returns the filtered events if the record should now be read for them.
    pub(crate) fn start_check(&mut self, must_hurry: bool, now: Instant) -> Option<Vec<Arc<Envelope>>> {
        let is_due = must_hurry || !self.may_wait || self.is_full() || self.check_at <= now;
        (is_due && self.is_idle() && !self.filtered.is_empty()).then(|| {
            self.check_at = now + FILTER_DELAY;
            self.step = CheckPhase::Checking(self.filtered.len());
            self.filtered.iter().map(UnackedDelivery::event).collect()
        })
    }

    /// Sorts the filtered deliveries by the new record. Without one, they wait for another check.
    pub(crate) fn finish_check(&mut self, record: Option<Record>, scheduler: &mut Scheduler, now: Instant) {
        let CheckPhase::Checking(count) = mem::replace(&mut self.step, CheckPhase::Idle) else { return };
        let Some(record) = record else { return };
        self.record = record;
        self.has_handled = false;
        let mut confirmed = Vec::new();
        for (index, mut delivery) in mem::take(&mut self.filtered).into_iter().enumerate() {
            let event = delivery.event();
            if index >= count || !is_filtered(&self.record, &event) {
                self.push(delivery, scheduler, now);
            } else if self.record.coverage.is_handled_erasure(&event) {
                delivery.interest = Interest::Handled;
                scheduler.push_delivery(delivery);
            } else {
                confirmed.push(delivery);
            }
        }
        self.step = CheckPhase::Confirmed(confirmed);
    }

    /// Returns the deliveries to acknowledge. Call [`finish_filtering`](Self::finish_filtering) afterwards.
    pub(crate) fn take_confirmed(&mut self) -> Option<Vec<UnackedDelivery>> {
        let CheckPhase::Confirmed(confirmed) = &mut self.step else { return None };
        let confirmed = mem::take(confirmed);
        self.step = CheckPhase::Acknowledging;
        Some(confirmed)
    }

    pub(crate) fn finish_filtering(&mut self) {
        self.step = CheckPhase::Idle;
    }

    /// Drops the waiting deliveries without acknowledging them.
    pub(crate) fn discard(&mut self) {
        self.batched.clear();
        self.filtered.clear();
        self.has_handled = false;
        if let CheckPhase::Checking(count) = &mut self.step {
            *count = 0;
        }
    }
}
