//! The progress and result of a replay.

use std::fmt;

use uuid::Uuid;

use crate::event::Envelope;

/// The progress of a running replay, or the result of one that completed or was stopped.
///
/// Excludes earlier runs of a resumed replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReplayReport {
    /// The ID of the replay.
    pub replay_id: Uuid,
    /// The opaque text from which [`Replay::resume`](super::Replay::resume) continues. It never passes a held event.
    pub resume_point: String,
    /// The number of events that the publisher accepted.
    pub sent: u64,
    /// The number of rejected events that were [skipped](super::Replay::skip_rejected).
    pub rejected: u64,
    /// The first 1,000 of those events.
    pub rejected_events: Vec<RejectedEvent>,
    /// Aggregates left incomplete because an event is quarantined or has been failing for five minutes.
    ///
    /// Each entry holds the aggregate type, the aggregate ID and the first sequence number that was not sent.
    pub held: Vec<(String, String, i64)>,
    /// The publisher's error, while it is unavailable and the replay is retrying.
    pub publisher_error: Option<String>,
    /// Whether the replay was stopped before it completed. If so, it can be resumed.
    pub was_stopped: bool,
}

/// An event that the publisher rejected, and the reason.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RejectedEvent {
    /// The ID of the event.
    pub event_id: Uuid,
    /// The type of the event's aggregate.
    pub aggregate_type: String,
    /// The ID of the event's aggregate.
    pub aggregate_id: String,
    /// The event's sequence number within its aggregate.
    pub aggregate_sequence: i64,
    /// The type of the event.
    pub event_type: String,
    /// The schema version of the payload.
    pub schema_version: i32,
    /// The publisher's error.
    pub problem: String,
}

impl RejectedEvent {
    pub(super) fn new(event: &Envelope, problem: String) -> Self {
        Self {
            event_id: event.context.event_id,
            aggregate_type: event.context.aggregate_type.clone(),
            aggregate_id: event.context.aggregate_id.clone(),
            aggregate_sequence: event.context.aggregate_sequence,
            event_type: event.event_type.clone(),
            schema_version: event.schema_version.into(),
            problem,
        }
    }
}

impl fmt::Display for RejectedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { event_id, event_type, schema_version, aggregate_type, aggregate_id, aggregate_sequence, .. } = self;
        write!(
            f,
            "event {event_id} (`{event_type}` version {schema_version}, sequence {aggregate_sequence} of \
             {aggregate_type} {aggregate_id})"
        )
    }
}
