//! The result of a verification.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use uuid::Uuid;

use crate::store::{
    inbox::{
        record::{ConsumerProgress, ExpiredEvents, Losses, Verdict},
        states::RebuildReason,
    },
    stats::verify::Located,
};

/// The maximum number of undecided events, and the maximum length of each list in [`Candidates`].
pub(super) const MAX_CANDIDATES: usize = 100_000;

/// The maximum length of [`Report::ranges`].
pub(super) const MAX_RANGES: usize = 1_000;

/// Why an event does not count as applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum EventState {
    /// The consumer has read past its publication without receiving it. See [`Action::Repair`].
    Missing,
    /// The consumer now handles its type, but had no handler, filtered out its aggregate, or joined the aggregate at a
    /// later event. Or it has received the event after its secret was cleared. See [`Action::RunUnhandled`] and [`Action::Dismiss`].
    Unhandled,
    /// An operator has skipped it. See [`Action::RunUnhandled`] and [`Action::Dismiss`].
    Skipped,
    /// It is missing and has been deleted from the log; see [`Action::AcceptLoss`]. Or a restored outbox lacks or has
    /// reused its number; see [`reset_positions`](crate::admin::unstable::reset_positions).
    Unrecoverable,
    /// It is unpublished, is parked, or may still arrive. A run examines 100,000 absent events further, and counts the
    /// others as pending.
    Pending,
    /// The log or the inbox no longer shows whether it was applied; see [`Action::AcceptLoss`].
    Unknown,
    /// The consumer has run [`on_give_up`](crate::consumer::ConsumerBuilder::on_give_up) for it. This does not affect
    /// the verdict.
    GivenUp,
}

impl EventState {
    /// Returns whether the state makes the verdict [`Verdict::Lost`].
    pub fn is_problem(self) -> bool {
        matches!(self, Self::Missing | Self::Unhandled | Self::Skipped | Self::Unrecoverable)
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

impl EventRange {
    pub(super) fn count(&self) -> u64 {
        self.last.abs_diff(self.first).saturating_add(1)
    }

    /// Extends the last of `ranges`, or adds this one unless there are `limit`.
    fn append_to(self, ranges: &mut Vec<Self>, limit: usize) {
        if let Some(range) = ranges.last_mut()
            && (range.state, &range.ordering_key, range.last) == (self.state, &self.ordering_key, self.first - 1)
        {
            range.last = self.last;
        } else if ranges.len() < limit {
            ranges.push(self);
        }
    }
}

/// A way to [resolve](super::Verify::resolve) the findings of a [`Report`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Copies the missing events from the log to the consumer's queue. They run in order, with their effects.
    Repair,
    /// Queues the unhandled and skipped events that are still in the log. They run **out of order**, after later events
    /// of their aggregates, and with their effects. Requires [`Verify::since`](super::Verify::since).
    RunUnhandled,
    /// Records that the unhandled and skipped events will never run.
    Dismiss,
    /// Moves the consumer past missing events that the log has deleted, and stops reporting expired evidence.
    ///
    /// If a projection needs a rebuild, this only withdraws the reported reason, which counts as one event. The next
    /// verification lists the events that the projection lacks.
    AcceptLoss,
}

/// The findings that an [`Action`] can resolve.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Candidates {
    /// The consumer's first name, and the end of its last catch-up, which a rebuild changes.
    pub(super) owner: (String, Option<DateTime<Utc>>),
    /// The reason that [`Report::rebuild_reason`] describes.
    pub(super) rebuild_reason: Option<RebuildReason>,
    pub(super) missing: Vec<Located>,
    /// The unhandled and skipped events that are in a log.
    pub(super) unhandled: Vec<Located>,
    /// The events that are in no log, each with the time at which it was processed.
    pub(super) unlogged: Vec<(Uuid, DateTime<Utc>)>,
    /// The missing events that are in no log.
    pub(super) gaps: Vec<EventRange>,
    /// The number of events whose evidence has expired.
    pub(super) expired: u64,
    /// The entries of `VerificationState::expired_unhandled` that this number includes.
    pub(super) expired_unhandled: BTreeMap<String, ExpiredEvents>,
    /// The settled times that excuse those events, or that cover all events of a complete run.
    pub(super) clocks: BTreeMap<String, DateTime<Utc>>,
    /// The entries to add to `VerificationState::losses`.
    pub(super) losses: Losses,
}

/// The result of a verification.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the report may contain problems"]
pub struct Report {
    /// When the verification began, by the clock of the consumer's database. It covers the events committed by then.
    pub as_of: DateTime<Utc>,
    /// Whether the consumer is a projection, which needs a rebuild to apply missing or unhandled events.
    pub is_projection: bool,
    /// Whether the projection applies events in the order of the feed, so that missing ones need a rebuild too.
    #[doc(hidden)]
    pub keeps_feed_order: bool,
    /// The number of sequences that were compared.
    pub sequences: u64,
    /// The number of events that the log has deleted, and that precede the first one that the consumer has received of
    /// their aggregate. A consumer that joined mid-stream is assumed not to need them, so the verdict ignores them.
    pub unchecked: u64,
    /// The number of events in each state that occurred. Applied events and those before the start are not counted.
    #[doc(hidden)]
    pub events: BTreeMap<EventState, u64>,
    /// How many of the missing events were recorded before a relay was added to the feed.
    #[doc(hidden)]
    pub missing_before_relay: u64,
    /// The limit of the wait, if it was reached while pending events could still arrive or prove lost.
    #[doc(hidden)]
    pub timed_out_after: Option<Duration>,
    /// The first 1,000 ranges of events that have a problem or were given up. Reused numbers are not listed, nor are
    /// unhandled, skipped and given-up events that the log has deleted.
    #[doc(hidden)]
    pub ranges: Vec<EventRange>,
    /// The aggregate types, as `<producer ID>/<name>`, that were not verified because a broker's consumer handles
    /// every event type but has received none of their events. See
    /// [`Verify::aggregate_type`](super::Verify::aggregate_type).
    pub unread_types: BTreeSet<String>,
    /// The producers whose events the consumer has received, but whose outboxes were not added. Empty if aggregate
    /// types were added, because they define what to verify.
    pub other_producers: BTreeSet<String>,
    /// The consumer's progress, if nothing was verified because it is waiting, has halted, needs a rebuild or was
    /// catching up during the verification, or because a database has failed over.
    #[doc(hidden)]
    pub progress: Option<ConsumerProgress>,
    pub(super) candidates: Box<Candidates>,
}

impl Report {
    /// Returns the number of events in `state`.
    #[doc(hidden)]
    pub fn count(&self, state: EventState) -> u64 {
        self.events.get(&state).copied().unwrap_or(0)
    }

    /// Returns why the projection needs a rebuild, if it does.
    #[doc(hidden)]
    pub fn rebuild_reason(&self) -> Option<&str> {
        match &self.progress {
            Some(ConsumerProgress::NeedsRebuild { reason }) => Some(reason.as_str()),
            _ => None,
        }
    }

    /// Summarizes the report.
    pub fn verdict(&self) -> Verdict {
        if self.lost() > 0 || self.rebuild_reason().is_some() {
            Verdict::Lost
        } else if self.progress.is_some()
            || !self.unread_types.is_empty()
            || !self.other_producers.is_empty()
            || self.events.keys().any(|state| *state != EventState::GivenUp)
        {
            Verdict::Unknown
        } else {
            Verdict::Complete
        }
    }

    /// Returns the number of events to which `action` applies.
    ///
    /// A report keeps 100,000 events of each kind. If there are more, verify and resolve again.
    #[doc(hidden)]
    pub fn affected(&self, action: Action) -> u64 {
        let found = &self.candidates;
        match action {
            Action::Repair => found.missing.len() as u64,
            Action::RunUnhandled => found.unhandled.len() as u64,
            Action::Dismiss => (found.unhandled.len() + found.unlogged.len()) as u64,
            Action::AcceptLoss if self.rebuild_reason().is_some() => 1,
            Action::AcceptLoss => found.expired + found.gaps.iter().map(EventRange::count).sum::<u64>(),
        }
    }

    /// Returns the IDs of the missing events, and then those of the unhandled and skipped ones. The ID of an
    /// unrecoverable event is not known.
    #[doc(hidden)]
    pub fn lost_event_ids(&self) -> impl Iterator<Item = Uuid> {
        let found = &self.candidates;
        let logged = found.missing.iter().chain(&found.unhandled).map(|event| event.event_id);
        logged.chain(found.unlogged.iter().map(|(id, _)| *id))
    }

    /// Limits [`Action::RunUnhandled`] and [`Action::Dismiss`] to these events.
    #[doc(hidden)]
    pub fn select_events(&mut self, ids: &BTreeSet<Uuid>) {
        self.candidates.unhandled.retain(|event| ids.contains(&event.event_id));
        self.candidates.unlogged.retain(|(id, _)| ids.contains(id));
    }

    pub(super) fn lost(&self) -> u64 {
        self.events.iter().filter(|(state, _)| state.is_problem()).map(|(_, count)| count).sum()
    }

    pub(super) fn add_count(&mut self, state: EventState, events: u64) {
        if events > 0 {
            let total = self.events.entry(state).or_default();
            *total = total.saturating_add(events);
        }
    }

    pub(super) fn add_range(&mut self, state: EventState, key: &str, first: i64, last: i64) {
        let range = EventRange { state, ordering_key: key.to_owned(), first, last };
        self.add_count(state, range.count());
        range.append_to(&mut self.ranges, MAX_RANGES);
    }

    /// Adds a missing, unhandled or skipped event that is in a log.
    pub(super) fn add_logged(&mut self, state: EventState, event: Located) {
        self.add_range(state, &event.key, event.sequence, event.sequence);
        let found = &mut self.candidates;
        let list = if state == EventState::Missing { &mut found.missing } else { &mut found.unhandled };
        if list.len() < MAX_CANDIDATES {
            list.push(event);
        }
    }

    /// Adds a missing event that is in no log.
    pub(super) fn add_gap(&mut self, ordering_key: String, sequence: i64) {
        let range = EventRange { state: EventState::Unrecoverable, ordering_key, first: sequence, last: sequence };
        self.add_range(range.state, &range.ordering_key, sequence, sequence);
        range.append_to(&mut self.candidates.gaps, MAX_CANDIDATES);
    }
}
