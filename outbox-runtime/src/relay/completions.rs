//! Batches acknowledged events until their pending rows are deleted.

use std::time::Duration;

use tokio::time::Instant;

use crate::{backoff::FailureBackoff, store::outbox::completion::LeasedEvent};

/// Maximum time to batch acknowledgements.
const FLUSH_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Completions {
    batch_size: usize,
    waiting: Vec<LeasedEvent>,
    /// When the oldest waiting event was acknowledged.
    oldest: Option<Instant>,
    /// The size of the running flush.
    in_flight: usize,
    backoff: FailureBackoff,
}

impl Completions {
    pub(super) fn new(batch_size: usize) -> Self {
        Self { batch_size, ..Self::default() }
    }

    pub(super) fn push(&mut self, event: LeasedEvent, now: Instant) {
        if self.waiting.is_empty() {
            self.oldest = Some(now);
        }
        self.waiting.push(event);
    }

    /// Returns the number of acknowledged events that may still be pending.
    pub(super) fn len(&self) -> usize {
        self.waiting.len() + self.in_flight
    }

    pub(super) fn backoff(&self) -> &FailureBackoff {
        &self.backoff
    }

    /// Returns when the next flush is due. An urgent flush does not wait for more acknowledgements.
    pub(super) fn deadline(&self, is_urgent: bool) -> Option<Instant> {
        let oldest = self.oldest.filter(|_| self.in_flight == 0 && !self.waiting.is_empty())?;
        let due = if is_urgent || self.waiting.len() >= self.batch_size { oldest } else { oldest + FLUSH_INTERVAL };
        Some(self.backoff.delay(due))
    }

    pub(super) fn next_flush(&mut self, is_urgent: bool, now: Instant) -> Option<Vec<LeasedEvent>> {
        (self.deadline(is_urgent)? <= now).then(|| {
            self.in_flight = self.waiting.len();
            std::mem::take(&mut self.waiting)
        })
    }

    pub(super) fn on_success(&mut self) {
        self.in_flight = 0;
        self.backoff.reset();
    }

    /// Queues `events` again. Completion is idempotent, so it does not matter whether the flush committed.
    pub(super) fn on_failure(&mut self, events: Vec<LeasedEvent>, now: Instant) {
        self.in_flight = 0;
        self.waiting.extend(events);
        self.backoff.record_failure(now);
    }

    pub(super) fn remove_lane(&mut self, lane: i16) {
        self.waiting.retain(|event| event.lease.lane != lane);
    }
}
