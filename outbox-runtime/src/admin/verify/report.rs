//! The progress and result of a verification.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::store::inbox::record::ConsumerProgress;

/// The maximum length of [`Report::ranges`].
const MAX_RANGES: usize = 1_000;

/// Why an event does not count as applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum EventState {
    /// It was published, but the consumer has not received it. A repair sends it.
    Missing,
    /// It is missing, and has been deleted from the log.
    Unrecoverable,
    /// It was lost, and the consumer has joined its aggregate at a later event. A projection needs a rebuild.
    Passed,
    /// The consumer has applied a sequence number that the outbox has not assigned, usually because of a restore.
    Ahead,
    /// The consumer has parked it because another event has used its sequence number.
    Conflict,
    /// The log or the inbox no longer shows whether it was applied. Or it may still arrive, because Debezium is not
    /// running, or a broker's consumer is stopped, paused or stalled.
    Unverified,
    /// The consumer has parked it.
    Parked,
    /// It is unpublished or recent, or may be unread in the feed of the database transport.
    Waiting,
    /// It precedes the consumer's start, or the time since which it joins mid-stream or reads the aggregate.
    BeforeStart,
}

impl EventState {
    pub(super) const ALL: [Self; 9] = [
        Self::Missing,
        Self::Unrecoverable,
        Self::Passed,
        Self::Ahead,
        Self::Conflict,
        Self::Unverified,
        Self::Parked,
        Self::Waiting,
        Self::BeforeStart,
    ];

    /// Returns whether the state shows that the consumer and the outbox disagree.
    pub fn is_problem(self) -> bool {
        matches!(self, Self::Missing | Self::Unrecoverable | Self::Passed | Self::Ahead | Self::Conflict)
    }
}

impl fmt::Display for EventState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => "missing",
            Self::Unrecoverable => "unrecoverable",
            Self::Passed => "passed",
            Self::Ahead => "ahead",
            Self::Conflict => "conflict",
            Self::Unverified => "unverified",
            Self::Parked => "parked",
            Self::Waiting => "waiting",
            Self::BeforeStart => "before_start",
        })
    }
}

/// Consecutive events of one sequence that have the same problem.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EventRange {
    /// The problem.
    pub state: EventState,
    /// The displayed form of the sequence's [`OrderingKey`](crate::event::OrderingKey).
    pub ordering_key: String,
    /// The first sequence number.
    pub first: i64,
    /// The last sequence number, inclusive.
    pub last: i64,
}

/// The summary of a [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// Nothing is lost. Events may still be waiting or parked.
    Complete,
    /// No problem was found, but some events, aggregate types or producers could not be verified.
    Inconclusive,
    /// Some events have a [problem](EventState::is_problem).
    Problems,
}

/// The result of a verification. It describes the state before any repair.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the report may contain problems"]
pub struct Report {
    /// The number of sequences that were compared.
    pub sequences: u64,
    /// The number of events in each state that occurred. Applied events are not counted.
    pub events: BTreeMap<EventState, u64>,
    /// The first 1,000 ranges of events with a problem. Conflicts are not listed.
    pub ranges: Vec<EventRange>,
    /// The aggregate types, as `<producer ID>/<name>`, that were not verified because the consumer has received none
    /// of their events. See [`Verify::aggregate_type`](super::Verify::aggregate_type).
    pub unread_types: BTreeSet<String>,
    /// The producers whose events the consumer has received, but whose outboxes were not added. Empty if aggregate
    /// types were added, because they define what to verify.
    pub other_producers: BTreeSet<String>,
    /// The consumer's progress, if nothing was verified because it is waiting, needs a rebuild, or was catching up
    /// during the verification.
    pub progress: Option<ConsumerProgress>,
    /// The number of events that a repair has sent.
    pub redelivered: u64,
}

impl Report {
    /// Returns the number of events in `state`.
    pub fn count(&self, state: EventState) -> u64 {
        self.events.get(&state).copied().unwrap_or(0)
    }

    /// Summarizes the report.
    pub fn verdict(&self) -> Verdict {
        if self.events.keys().any(|state| state.is_problem()) {
            Verdict::Problems
        } else if self.progress.is_some()
            || !self.unread_types.is_empty()
            || !self.other_producers.is_empty()
            || self.count(EventState::Unverified) > 0
        {
            Verdict::Inconclusive
        } else {
            Verdict::Complete
        }
    }

    pub(super) fn add_count(&mut self, state: EventState, events: u64) {
        if events > 0 {
            let total = self.events.entry(state).or_default();
            *total = total.saturating_add(events);
        }
    }

    pub(super) fn add(&mut self, state: EventState, key: &str, first: i64, last: i64) {
        self.add_count(state, last.abs_diff(first).saturating_add(1));
        if !state.is_problem() {
            return;
        }
        if let Some(range) = self.ranges.last_mut()
            && range.state == state
            && range.ordering_key == key
            && range.last == first - 1
        {
            range.last = last;
        } else if self.ranges.len() < MAX_RANGES {
            self.ranges.push(EventRange { state, ordering_key: key.to_owned(), first, last });
        }
    }
}

/// The progress of a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct VerifyProgress {
    /// The number of sequences that have been compared.
    pub sequences: u64,
    /// The number of sequences at the start, including each copy of a moved one. New ones may be compared too.
    pub total: u64,
}
