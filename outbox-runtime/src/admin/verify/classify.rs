//! Decides whether a consumer has applied an event, without I/O.

use chrono::{DateTime, TimeDelta, Utc};

use super::report::EventState;
use crate::store::{inbox::record::Record, stats::verify::Logged};

/// The time that a new consumer gets to subscribe, including any difference between the databases' clocks.
const START_MARGIN: TimeDelta = TimeDelta::minutes(1);

/// The weakest guarantees that a consumer has run with, for the sequences of one name.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader {
    pub(super) is_ordered: bool,
    /// Whether it may begin an aggregate after its first event.
    pub(super) may_join: bool,
    start: Option<DateTime<Utc>>,
    /// It does not need the events that were published before this time, even if they follow its start.
    joined_at: Option<DateTime<Utc>>,
    /// It has omitted these sequences until this time.
    added_at: Option<DateTime<Utc>>,
    pub(super) retention_ms: Option<i64>,
}

impl Reader {
    pub(super) fn new(record: &Record, name: &str) -> Self {
        let added_at = record.reads_since(name).filter(|_| !record.has_always_read(name));
        let Record { policy, start, created_at, .. } = *record;
        let is_partial = record.accepts_partial_history || (record.is_projection && record.catch_up.logs.is_empty());
        // A join that a catch-up has caused is dated at the start.
        let joined_at = policy.joined_at.map(|at| if Some(at) == start { at.max(created_at) } else { at });
        Self {
            is_ordered: !policy.is_unordered,
            may_join: policy.joined_at.is_some() || added_at.is_some(),
            start,
            joined_at: joined_at.filter(|_| is_partial),
            added_at,
            retention_ms: policy.retention_ms,
        }
    }
}

/// The events that may still be in transit from an outbox to the consumer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Transit {
    /// Whether they pass through a broker instead of the feed.
    pub(super) uses_broker: bool,
    /// Events that were published after this time.
    pub(super) horizon: DateTime<Utc>,
    /// Whether the log may lack events that are still on their way.
    pub(super) outlasts_log: bool,
    /// Whether events of any age may be on their way, because Debezium or the consumer is not reading them.
    pub(super) is_interrupted: bool,
}

/// The outbox's and the consumer's records of an event that is not parked.
#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence {
    pub(super) sequence: i64,
    pub(super) position: i64,
    pub(super) logged: Option<Logged>,
    pub(super) is_processed: bool,
    /// The number at which the consumer has joined the sequence, or 1.
    pub(super) first: i64,
    /// Inbox rows from before this time may have been deleted.
    pub(super) inbox_cutoff: Option<DateTime<Utc>>,
}

/// Returns `None` if the event counts as applied.
pub(super) fn classify(reader: &Reader, transit: &Transit, evidence: &Evidence) -> Option<EventState> {
    let Evidence { sequence, position, logged, is_processed, first, inbox_cutoff } = *evidence;
    let is_passed = sequence <= position;
    // An ordered consumer needs every event after its first one of the aggregate, however old.
    let may_skip = reader.may_join && (position == 0 || is_passed || !reader.is_ordered);
    let Some(event) = logged else {
        return if is_passed {
            (!reader.is_ordered).then_some(EventState::Unverified)
        } else if may_skip || transit.outlasts_log || transit.is_interrupted {
            Some(EventState::Unverified)
        } else {
            Some(EventState::Unrecoverable)
        };
    };
    // Without an inbox row, the row has expired, or an operator or a reconciler has accepted the gap.
    if is_processed || (is_passed && reader.is_ordered && (sequence >= first || !may_skip)) {
        return None;
    }
    let is_early = reader.start.is_some_and(|start| event.occurred_at < start)
        || reader.added_at.is_some_and(|at| event.recorded_at <= at)
        || reader.joined_at.is_some_and(|at| event.published_at - at < START_MARGIN);
    let may_have_expired = is_passed && inbox_cutoff.is_some_and(|cutoff| event.recorded_at < cutoff);
    let is_in_transit = event.is_pending || event.published_at > transit.horizon;
    Some(if may_skip && is_early {
        EventState::BeforeStart
    } else if may_have_expired {
        EventState::Unverified
    } else if is_passed && reader.is_ordered {
        EventState::Passed
    } else if is_in_transit {
        EventState::Waiting
    } else if transit.is_interrupted {
        EventState::Unverified
    } else {
        EventState::Missing
    })
}
