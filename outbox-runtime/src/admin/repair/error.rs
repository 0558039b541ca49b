//! Errors from repairs.

use uuid::Uuid;

use crate::{
    db::StoreError,
    event::{DecodeError, PayloadError, REDACTED},
    telemetry,
};

/// An error from a repair. A rejected repair leaves the event unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RepairError {
    /// The outbox event is neither quarantined nor being retried. It may be published, or blocked by an earlier event.
    #[error("event {0} holds no aggregate: look at `repair::list`; perhaps it was published or repaired meanwhile")]
    NotHeld(Uuid),
    /// The consumer has not parked the event, or an earlier parked event blocks it.
    #[error(
        "consumer `{consumer}` has not parked event {event_id} by itself: look at `repair::list`; perhaps it was \
         applied or repaired meanwhile"
    )]
    NotParked {
        /// The name of the consumer.
        consumer: String,
        /// The ID of the event.
        event_id: Uuid,
    },
    /// The replacement has a different event type than the original.
    #[error("event {event_id} is a `{stored}`, not a `{given}`: a replacement keeps the type")]
    TypeMismatch {
        /// The ID of the event.
        event_id: Uuid,
        /// The type of the original.
        stored: String,
        /// The type of the replacement.
        given: String,
    },
    /// No `#[aggregate]` or `#[derive(EventSet)]` in this program includes the event type, so the replacement cannot be
    /// validated.
    #[error(
        "no set of events in this program has the type `{0}`: call the crate that defines it, or retry or skip instead"
    )]
    UnknownType(String),
    /// The replacement does not deserialize as the current version of the event type.
    #[error("the payload does not parse as the current version of its type: {}", telemetry::chain(.0))]
    Undecodable(#[source] DecodeError),
    /// The named field of the replacement contains the redaction placeholder instead of a value.
    #[error("`{0}` is `{REDACTED}`, as people are shown it, and would be published like that: write its value")]
    Redacted(String),
    /// The replacement cannot be stored as JSON.
    #[error("the payload cannot be stored")]
    Payload(#[source] PayloadError),
    /// The event is missing from the log, so there is no type to validate a replacement against.
    #[error("the log has no event {0}: it can be skipped, not replaced")]
    NotInLog(Uuid),
    /// The parked envelope cannot be decoded, so there is no type to validate a replacement against.
    #[error("the stored row of event {0} is damaged, so that its type is not known: it can be skipped, not replaced")]
    Corrupt(Uuid),
    /// The consumer is being rebuilt, which passes its parked events to the handlers again.
    #[error("the state of consumer `{consumer}` is being built anew: repair what is still parked afterwards")]
    BeingRebuilt {
        /// The name of the consumer.
        consumer: String,
    },
    /// The consumer has already advanced past the event's sequence, so the event can only be skipped.
    #[error(
        "later events of its aggregate were applied before event {0}: skip it, or build the consumer's state anew \
         from the log"
    )]
    SequenceConflict(Uuid),
    /// An earlier event is missing, so skipping this event would not unblock the aggregate.
    #[error(
        "event {event_id} waits for number {missing} of its aggregate, and skipping it lets nothing go: have that \
         number sent once more, or accept the gap"
    )]
    BlockedByGap {
        /// The ID of the event.
        event_id: Uuid,
        /// The first missing sequence number.
        missing: i64,
    },
    /// There is no gap before the event.
    #[error("no event is missing before event {0}")]
    NoGap(Uuid),
    /// The actor or reason is blank or contains U+0000.
    #[error("say who repairs and why: neither may be empty or contain U+0000")]
    InvalidAudit,
    /// The filter has an event type, which is not supported for a consumer.
    #[error("cannot filter a consumer's events by event type; filter by aggregate type instead")]
    UnsupportedFilter,
    /// A database operation failed.
    #[error("the outbox tables could not be changed")]
    Store(#[from] StoreError),
}
