//! Arguments and results of repairs.

use std::fmt;

use chrono::{DateTime, Utc};
use serde_json::Value;
use uuid::Uuid;

use crate::{
    admin::error::AdminError,
    event::{
        DecodeError, DomainEvent, Envelope, EventDescriptor, Headers, check_decodable, find_redaction_placeholder,
        redacted, to_payload, to_validated_json,
    },
};

/// The side on which an event is quarantined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// Events that a relay could not publish.
    Outbox,
    /// Events that the named consumer has parked.
    Consumer(&'a str),
}

/// The actor and reason of a repair, stored permanently in `outbox_audit` or `consumer_repairs`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Audit<'a> {
    /// The person or process that makes the repair.
    pub actor: &'a str,
    /// The reason for the repair.
    pub reason: &'a str,
}

impl<'a> Audit<'a> {
    /// Creates an audit entry.
    pub const fn new(actor: &'a str, reason: &'a str) -> Self {
        Self { actor, reason }
    }

    /// Checks that both fields can be stored. Repairs do this automatically.
    ///
    /// # Errors
    /// Returns [`AdminError::InvalidAudit`] if a field is blank or contains U+0000.
    pub fn validate(&self) -> Result<(), AdminError> {
        let is_valid = |text: &str| !text.trim().is_empty() && !text.contains('\0');
        if is_valid(self.actor) && is_valid(self.reason) { Ok(()) } else { Err(AdminError::InvalidAudit) }
    }
}

/// A repair to [`apply`](super::apply).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// Resets the event's attempt count and makes it due immediately.
    ///
    /// Fails with [`AdminError::SequenceConflict`] if the consumer can no longer apply the event.
    Retry,
    /// Replaces the event's payload and retries it.
    ///
    /// Fails like a retry, with [`AdminError::TypeMismatch`] if the original has another event type, and with
    /// [`AdminError::NotInLog`] or [`AdminError::Corrupt`] if that type cannot be determined.
    Replace(Replacement),
    /// Replaces the event with a [`SKIPPED_EVENT`](crate::event::SKIPPED_EVENT) marker that contains its type and the
    /// reason.
    ///
    /// Consumers advance past the marker without calling a handler. A parked event is removed instead if the consumer
    /// is already past its sequence, or if another parked event has the same sequence. Retry or skip that event next.
    ///
    /// Fails with [`AdminError::BlockedByGap`] if the consumer is waiting for an earlier event.
    Skip,
    /// Makes a consumer apply the event without waiting for the missing events before it. If those arrive later, they
    /// are parked as [`Reason::SequenceConflict`]. Check [`QuarantinedEvent::missing_events`] first.
    ///
    /// Fails with [`AdminError::NoGap`] for the outbox or if no event is missing, and with [`AdminError::NotParked`]
    /// if an earlier event of the aggregate is parked.
    AcceptGap,
    /// Removes a parked event without moving the consumer's position, for a message whose sequence is wrong.
    ///
    /// The event counts as processed, also after a rebuild. Later events still wait for one with its sequence.
    ///
    /// Fails with [`AdminError::NotDiscardable`] for the outbox.
    Discard,
    /// Cancels a scheduled event of the outbox. A marker takes its place without delay, as with [`Skip`](Self::Skip).
    ///
    /// Fails with [`AdminError::NotScheduled`] if a relay or another change came first. A scheduled event has
    /// revision 0.
    Cancel,
    /// Publishes a scheduled event of the outbox as soon as the earlier events of its aggregate are published.
    ///
    /// Fails like [`Cancel`](Self::Cancel).
    Release,
}

/// The arguments that all repairs of one event have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub(super) event_id: Uuid,
    pub(super) audit: Audit<'a>,
    /// The required [`QuarantinedEvent::revision`], if any.
    pub(super) revision: Option<i64>,
}

impl Request<'_> {
    pub(super) fn check_revision(&self, current: i64) -> Result<(), AdminError> {
        if self.revision.is_none_or(|revision| revision == current) {
            Ok(())
        } else {
            Err(AdminError::Changed(self.event_id))
        }
    }
}

/// A new payload for [`Change::Replace`].
#[derive(Clone, derive_more::Debug)]
pub struct Replacement {
    event_type: String,
    formerly: &'static [&'static str],
    pub(super) version: u16,
    #[debug(skip)]
    pub(super) payload: Value,
}

impl Replacement {
    /// Serializes `event`.
    ///
    /// # Errors
    /// Returns [`AdminError::Payload`] if `event` cannot be stored.
    pub fn from_event<E: DomainEvent>(event: &E) -> Result<Self, AdminError> {
        let payload = to_payload(event).map_err(AdminError::Payload)?;
        Ok(Self { event_type: E::TYPE.to_owned(), formerly: E::FORMERLY, version: E::VERSION, payload })
    }

    /// Checks that `payload` deserializes as `version` of `event_type` and upcasts to the current version.
    ///
    /// The event type must be linked into this program. Upcasting uses the linked `#[upcaster]` functions with a
    /// default context, but not the closures of a consumer.
    ///
    /// # Errors
    /// Returns [`AdminError::UnknownType`], [`AdminError::Undecodable`] or an error of [`Self::unchecked`].
    pub fn from_json(event_type: &str, version: u16, payload: &Value) -> Result<Self, AdminError> {
        let replacement = Self::unchecked(event_type, version, payload)?;
        match check_decodable(&Envelope::new(event_type, version, replacement.payload.clone())) {
            Ok(()) => Ok(replacement),
            Err(DecodeError::UnknownType { event_type }) => Err(AdminError::UnknownType(event_type)),
            Err(error) => Err(AdminError::Undecodable(error)),
        }
    }

    /// Accepts `payload` without checking that it deserializes.
    ///
    /// This is for tools that do not link the event type and validate the payload themselves, for example against a
    /// locked schema.
    ///
    /// # Errors
    /// Returns [`AdminError::Redacted`] if `payload` was copied from redacted output, or [`AdminError::Payload`] if
    /// it cannot be stored.
    pub fn unchecked(event_type: &str, version: u16, payload: &Value) -> Result<Self, AdminError> {
        if let Some(field) = find_redaction_placeholder(event_type, version, payload) {
            return Err(AdminError::Redacted(field));
        }
        let payload = to_validated_json(payload).map_err(AdminError::Payload)?;
        let formerly = EventDescriptor::find(event_type).map(|known| known.formerly).unwrap_or_default();
        Ok(Self { event_type: event_type.to_owned(), formerly, version, payload })
    }

    /// Checks that `stored` is the current or a former name of the replacement's event type.
    pub(super) fn check_type(&self, event_id: Uuid, stored: &str) -> Result<(), AdminError> {
        if stored == self.event_type || self.formerly.contains(&stored) {
            return Ok(());
        }
        Err(AdminError::TypeMismatch { event_id, stored: stored.to_owned(), given: self.event_type.clone() })
    }
}

/// Selects quarantined events for [`retry_all`](super::retry_all). The default matches all of them.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RepairFilter<'a> {
    /// Matches [`QuarantinedEvent::aggregate_type`].
    pub aggregate_type: Option<&'a str>,
    /// Matches [`QuarantinedEvent::event_type`]. Only supported for [`Target::Outbox`].
    pub event_type: Option<&'a str>,
}

impl RepairFilter<'_> {
    pub(super) fn validate(&self, target: Target<'_>) -> Result<(), AdminError> {
        // `consumer_parked` has no event type column.
        if target != Target::Outbox && self.event_type.is_some() {
            return Err(AdminError::UnsupportedFilter);
        }
        Ok(())
    }

    pub(super) fn matches(&self, event: &QuarantinedEvent) -> bool {
        matches!(event.reason, Reason::Rejected | Reason::ReplacementRejected | Reason::Quarantined)
            && self
                .aggregate_type
                .is_none_or(|name| name == event.sequence_name.as_ref().unwrap_or(&event.aggregate_type))
            && self.event_type.is_none_or(|name| name == event.event_type)
    }
}

/// An event that a relay could not publish or a consumer could not apply.
///
/// This includes parked events that may still be applied without a repair. See [`Reason`].
#[derive(Clone, derive_more::Debug, PartialEq)]
#[non_exhaustive]
#[doc(alias("dead letter", "DLQ"))]
pub struct QuarantinedEvent {
    /// Unique ID of the event.
    pub event_id: Uuid,
    /// The name under which the aggregate's sequence is tracked.
    pub aggregate_type: String,
    /// ID of the aggregate.
    pub aggregate_id: String,
    /// Sequence number within the aggregate.
    pub aggregate_sequence: i64,
    /// Wire name of the event. Empty if the event is missing from the log or its parked envelope is corrupt.
    pub event_type: String,
    /// Schema version of `payload`.
    pub schema_version: u16,
    /// The payload, with any earlier repair applied.
    #[debug("{}", redacted(event_type, *schema_version, payload))]
    pub payload: Value,
    /// The headers of a parked event, unless its envelope is corrupt. Always `None` for the outbox.
    #[debug(skip)]
    pub headers: Option<Headers>,
    /// Why the event is quarantined.
    pub reason: Reason,
    /// The number of attempts since the last repair.
    pub attempts: u32,
    /// The last error from publishing, decoding or handling the event.
    pub error: Option<String>,
    /// When the event was held or parked, by the database clock.
    pub since: DateTime<Utc>,
    /// The last sequence of the aggregate that the consumer has applied, if any. Always `None` for the outbox.
    pub last_applied_sequence: Option<i64>,
    /// The number of earlier repairs of this event, excluding [`retry_all`](super::retry_all). See
    /// [`apply`](super::apply).
    pub revision: i64,
    /// The name that a [`RepairFilter`] selects in the outbox. `None` for a consumer.
    pub(super) sequence_name: Option<String>,
}

impl QuarantinedEvent {
    /// Returns the number of events that [`Change::AcceptGap`] would give up. Always 0 for the outbox.
    pub fn missing_events(&self) -> u64 {
        if self.sequence_name.is_some() {
            return 0;
        }
        let distance = self.aggregate_sequence.saturating_sub(self.last_applied_sequence.unwrap_or(0));
        u64::try_from(distance.saturating_sub(1)).unwrap_or(0)
    }
}

/// Why an event is quarantined. The first two variants apply to the outbox, the others to consumers.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reason {
    /// The relay could not publish the event.
    Rejected,
    /// The event has been replaced or skipped before, and the result is still unpublished.
    ReplacementRejected,
    /// The consumer must be upgraded to decode the event, and then applies it automatically.
    NewerVersion,
    /// An earlier event of the aggregate has not arrived.
    Gap,
    /// The handler failed and will be retried.
    Failing,
    /// The handler reported that a dependency is [unavailable](crate::consumer::unavailable), and will be retried.
    Unavailable,
    /// The consumer cannot decode the event, has rejected it or has no attempts left.
    Quarantined,
    /// The event is new, but its sequence is already taken. The producer may have been restored from a backup.
    SequenceConflict,
    /// A reason stored by a newer version of this library.
    Other(String),
}

impl Reason {
    /// Parses a value of `consumer_parked.reason`.
    pub(crate) fn from_stored(stored: &str) -> Self {
        match stored {
            "newer_version" => Self::NewerVersion,
            "gap" => Self::Gap,
            "failing" => Self::Failing,
            "unavailable" => Self::Unavailable,
            "quarantined" => Self::Quarantined,
            "sequence_conflict" => Self::SequenceConflict,
            _ => Self::Other(stored.to_owned()),
        }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Rejected => "rejected",
            Self::ReplacementRejected => "replacement rejected",
            Self::NewerVersion => "newer version",
            Self::Gap => "gap",
            Self::Failing => "failing",
            Self::Unavailable => "unavailable",
            Self::Quarantined => "quarantined",
            Self::SequenceConflict => "sequence conflict",
            Self::Other(reason) => reason,
        })
    }
}
