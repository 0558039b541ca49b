//! The stored progress of a *catch-up*, in which a consumer reads earlier events before it processes new ones.
//!
//! Those events come from *logs*, the event tables of one or more producers. Logs keep growing, so the consumer first
//! *measures* each one, which determines the segments that it must read. It then stores what is left as it advances, so
//! that another instance can continue after a crash.
//!
//! A log is read either by time, or in the order of its *feed*, the list from which the database transport delivers. A
//! consumer also catches up after a *switch* from the feed to a broker, to get the events that it had not read there.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use super::progress::ConsumerProgress;
use crate::store::outbox::{history::Range, segments::Segment};

/// The current or latest catch-up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CatchUp {
    /// The unread part of each log, by producer ID. `None` means not yet measured, and an empty list means fully read.
    logs: BTreeMap<String, Option<Vec<Segment>>>,
    /// If the logs are read by time, a time before which they include every commit.
    measured_at: Option<DateTime<Utc>>,
    /// Whether the consumer's subscription delivers every event that it needs, so that none is lost if a log expires.
    is_covered: bool,
    /// Whether it follows a switch or the loss of a subscription, so that the consumer may have processed events
    /// already.
    is_repeated: bool,
    /// The number of events read so far.
    read: u64,
    /// The estimated number of events to read, or 0 if it is unknown.
    total: u64,
    micros_per_event: Option<u64>,
    finished_at: Option<DateTime<Utc>>,
}

impl CatchUp {
    /// Begins a catch-up on the logs with these producer IDs.
    pub(super) fn new(logs: impl Iterator<Item = String>) -> Self {
        Self { logs: logs.map(|id| (id, None)).collect(), ..Self::default() }
    }

    /// Returns the producer IDs of the logs.
    pub(crate) fn log_ids(&self) -> impl Iterator<Item = &String> {
        self.logs.keys()
    }

    pub(crate) fn has_log(&self, producer_id: &str) -> bool {
        self.logs.contains_key(producer_id)
    }

    pub(crate) fn has_logs(&self) -> bool {
        !self.logs.is_empty()
    }

    /// Returns the unread part of a log, or `None` if the log has not been measured.
    pub(crate) fn unread(&self, producer_id: &str) -> Option<&[Segment]> {
        self.logs.get(producer_id)?.as_deref()
    }

    pub(super) fn has_measured_any(&self) -> bool {
        self.logs.values().any(Option::is_some)
    }

    pub(crate) fn measured_at(&self) -> Option<DateTime<Utc>> {
        self.measured_at
    }

    pub(crate) fn is_covered(&self) -> bool {
        self.is_covered
    }

    pub(crate) fn is_repeated(&self) -> bool {
        self.is_repeated
    }

    pub(crate) fn finished_at(&self) -> Option<DateTime<Utc>> {
        self.finished_at
    }

    pub(super) fn set_covered(&mut self) {
        self.is_covered = true;
    }

    pub(super) fn set_repeated(&mut self) {
        self.is_repeated = true;
    }

    /// Adds a log that has yet to be measured, unless it is known.
    pub(crate) fn add_log(&mut self, producer_id: &str) {
        self.logs.entry(producer_id.to_owned()).or_default();
    }

    /// Adds the logs that a live projection has searched for earlier events, so that it does not search them again.
    pub(crate) fn set_searched(&mut self, logs: impl Iterator<Item = String>) {
        self.logs.extend(logs.map(|id| (id, None)));
    }

    /// Records the measurement of the only log, which is read in the order of its feed.
    pub(crate) fn measure_feed(&mut self, producer_id: &str, unread: Vec<Segment>) {
        self.total = unread.iter().map(Segment::size).sum::<Option<u64>>().unwrap_or(0);
        self.set_unread(producer_id, unread);
    }

    /// Records the measurement of a log that is read by time. `now` must precede the query that has found `unread`.
    pub(crate) fn measure_by_time(&mut self, producer_id: &str, unread: Range, now: DateTime<Utc>) {
        self.measured_at.get_or_insert(now);
        self.set_unread(producer_id, vec![Segment::Time(unread)]);
    }

    pub(crate) fn set_unread(&mut self, producer_id: &str, unread: Vec<Segment>) {
        self.logs.insert(producer_id.to_owned(), Some(unread));
    }

    pub(crate) fn count_read(&mut self, events: u64) {
        self.read += events;
    }

    /// Continues from `checkpoint`, which was reached at this speed.
    pub(crate) fn advance_to(&mut self, checkpoint: &Self, micros_per_event: Option<u64>) {
        *self = Self { micros_per_event, ..checkpoint.clone() };
    }

    pub(super) fn finish(&mut self, now: DateTime<Utc>) {
        self.finished_at = Some(now);
    }

    /// Begins the catch-up of a switch from the feed of `producer_id`. That log and those of the previous catch-up
    /// count as fully read, until [`append`](Self::append) adds to them. Any other log has yet to be measured.
    pub(super) fn begin_switch(
        &mut self,
        logs: impl Iterator<Item = String>,
        producer_id: &str,
        measured_at: DateTime<Utc>,
    ) {
        let logs = logs.map(|id| {
            let remainder = (id == producer_id || self.has_log(&id)).then(Vec::new);
            (id, remainder)
        });
        *self = Self { logs: logs.collect(), is_repeated: true, measured_at: Some(measured_at), ..Self::default() };
    }

    /// Adds the `unread` events of a subscription to its log. If they are unknown, the whole log is read again.
    pub(super) fn append(&mut self, producer_id: String, unread: Option<Vec<Segment>>) {
        self.is_covered &= unread.is_some();
        self.total = 0;
        let remainder = self.logs.entry(producer_id).or_default();
        *remainder = remainder.take().zip(unread).map(|(earlier, later)| earlier.into_iter().chain(later).collect());
    }

    /// Returns the progress to report. It has a remaining time only if `is_leased`, which means that an instance is
    /// reading.
    pub(super) fn progress(&self, is_leased: bool) -> ConsumerProgress {
        let Self { read, total, micros_per_event, .. } = *self;
        let seconds = |micros| total.saturating_sub(read).saturating_mul(micros).div_ceil(1_000_000);
        let remaining = micros_per_event.filter(|_| is_leased && total > 0).map(seconds).map(Duration::from_secs);
        ConsumerProgress::CatchingUp { read, total, remaining }
    }

    pub(super) fn events_read(&self) -> u64 {
        self.read
    }
}
