//! Arguments and results of repairs.
//!
//! An event's revision is its number of audit entries. `EventRepair::apply` compares it under the repair's lock, so an
//! outdated form changes nothing, and no table needs a version column. `retry_all` writes one entry for all events and
//! does not change their revisions.

#[cfg(feature = "_schemas")]
use schemars::generate::Contract;
use serde_json::Value;
use uuid::Uuid;

use super::fields;
use crate::{
    admin::{audit::Audit, error::AdminError},
    event::{
        DecodeError, DomainEvent, Envelope, EventDescriptor, MAX_PAYLOAD_BYTES, REDACTED, check_decodable,
        check_json_size, excerpt, find_redaction_placeholder, to_payload, to_validated_json,
    },
};

/// The side on which an event is parked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    /// Events that a relay could not publish.
    Outbox,
    /// Events that the named consumer has parked.
    Consumer(&'a str),
}

/// The change that a [`EventRepair`](super::EventRepair) makes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// Resets the event's attempt count and makes it due immediately.
    ///
    /// Fails with [`AdminError::Refused`] if the consumer can no longer apply the event.
    Retry,
    /// Replaces the event's payload and retries it.
    ///
    /// Fails like a retry, with [`AdminError::Invalid`] if the original has another event type or the replacement has
    /// an [unknown field](Replacement::from_json), and with [`AdminError::Refused`] if that type cannot be determined.
    Replace(Replacement),
    /// Replaces the event with a [`SKIPPED_EVENT`](crate::event::SKIPPED_EVENT) marker that contains its type and the
    /// reason.
    ///
    /// Consumers advance past the marker without calling a handler. A parked event is removed instead if the consumer
    /// is already past its sequence, or if another parked event has the same sequence. Retry or skip that event next.
    ///
    /// Fails with [`AdminError::Refused`] if the consumer is waiting for an earlier event.
    Skip,
    /// Makes a consumer apply the event without waiting for the missing events before it. If those arrive later, they
    /// are parked as [`Reason::SequenceConflict`](super::Reason::SequenceConflict). Check
    /// [`missing_events`](super::ParkedEvent::missing_events) first.
    ///
    /// Fails with [`AdminError::Refused`] for the outbox or if no event is missing, and with [`AdminError::NotFound`]
    /// if an earlier event of the aggregate is parked.
    AcceptGap,
    /// Removes a parked event without moving the consumer's position, for a message whose sequence is wrong.
    ///
    /// The event counts as processed. Later events still wait for one with its sequence.
    ///
    /// Fails with [`AdminError::Refused`] for the outbox, for an erasure that follows an event which is not applied
    /// yet, and for the event at which a
    /// projection has halted.
    Discard,
}

/// The arguments that all repairs of one event have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Request<'a> {
    pub(super) event_id: Uuid,
    pub(super) audit: Audit<'a>,
    /// The required [`revision`](super::ParkedEvent::revision), if any.
    pub(super) revision: Option<i64>,
}

impl Request<'_> {
    pub(super) fn check_revision(&self, current: i64) -> Result<(), AdminError> {
        if self.revision.is_none_or(|revision| revision == current) {
            Ok(())
        } else {
            Err(AdminError::changed(self.event_id))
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
    /// The JSON Pointers of the fields that its schema does not declare.
    #[debug(skip)]
    pub(super) undeclared: Vec<String>,
}

impl Replacement {
    /// Serializes `event`.
    ///
    /// # Errors
    /// Returns [`AdminError::Payload`] if `event` cannot be stored.
    pub fn from_event<E: DomainEvent>(event: &E) -> Result<Self, AdminError> {
        let payload = to_payload(event).map_err(AdminError::Payload)?;
        Ok(Self {
            event_type: E::TYPE.to_owned(),
            formerly: E::FORMERLY,
            version: E::VERSION,
            payload,
            undeclared: Vec::new(),
        })
    }

    /// Checks that `payload` deserializes as `version` of `event_type` and upcasts to the current version.
    ///
    /// The event type must be linked into this program. Upcasting uses the linked `#[upcaster]` functions with a
    /// default context.
    ///
    /// With the `catalogue` or `schema-lock` feature, the repair also refuses a field that neither the event's struct nor
    /// the stored payload has. A `#[serde(alias)]` does not count, because other readers may not know it.
    ///
    /// # Errors
    /// Returns [`AdminError::Invalid`], [`AdminError::Undecodable`] or an error of [`Self::unchecked`].
    pub fn from_json(event_type: &str, version: u16, payload: &Value) -> Result<Self, AdminError> {
        let replacement = Self::unchecked(event_type, version, payload)?;
        match check_decodable(&Envelope::new(event_type, version, replacement.payload.clone())) {
            #[cfg(feature = "_schemas")]
            Ok(()) => {
                let structs = EventDescriptor::all().filter(|known| known.matches_type(event_type));
                let schemas: Vec<_> = structs
                    .filter_map(|known| known.schemas.get(usize::from(version.checked_sub(known.oldest_version)?)))
                    .flat_map(|schema| {
                        [schema(Contract::Serialize).to_value(), schema(Contract::Deserialize).to_value()]
                    })
                    .collect();
                Ok(replacement.with_schemas(&schemas))
            }
            #[cfg(not(feature = "_schemas"))]
            Ok(()) => Ok(replacement),
            Err(DecodeError::UnknownType { event_type }) => Err(AdminError::Invalid(format!(
                "cannot validate the replacement: event type `{event_type}` is unknown to this program; link the crate \
                 that defines it",
                event_type = excerpt(&event_type)
            ))),
            Err(error) => Err(AdminError::Undecodable(error)),
        }
    }

    /// Accepts `payload` without checking that it deserializes.
    ///
    /// This is for tools that do not link the event type and validate the payload themselves, for example against a
    /// locked schema. The limit for such a type is [`MAX_PAYLOAD_BYTES`].
    ///
    /// # Errors
    /// Returns [`AdminError::Invalid`] if `payload` was copied from redacted output, or [`AdminError::Payload`] if
    /// it cannot be stored.
    pub fn unchecked(event_type: &str, version: u16, payload: &Value) -> Result<Self, AdminError> {
        let known = EventDescriptor::find(event_type);
        let max_bytes = known.map_or(MAX_PAYLOAD_BYTES, |known| known.max_bytes);
        check_json_size(payload, max_bytes).map_err(AdminError::Payload)?;
        if let Some(field) = find_redaction_placeholder(event_type, version, payload) {
            return Err(AdminError::Invalid(format!(
                "replacement field `{field}` contains the placeholder `{REDACTED}`; provide the actual value",
                field = excerpt(&field)
            )));
        }
        let payload = to_validated_json(payload).map_err(AdminError::Payload)?;
        let formerly = known.map(|known| known.formerly).unwrap_or_default();
        Ok(Self { event_type: event_type.to_owned(), formerly, version, payload, undeclared: Vec::new() })
    }

    /// Makes the repair refuse a field that neither the stored payload has nor any of these JSON Schemas declares.
    #[doc(hidden)]
    pub fn with_schemas(self, schemas: &[Value]) -> Self {
        Self { undeclared: fields::undeclared(schemas, &self.payload), ..self }
    }

    /// Checks that each undeclared field was copied from `stored`, whose producer may have more fields than this program.
    pub(super) fn check_fields(&self, stored: &Envelope) -> Result<(), AdminError> {
        // A field of another version means something there, which decoding the replacement would lose.
        let is_copied =
            |pointer: &str| stored.schema_version == self.version && stored.payload.pointer(pointer).is_some();
        let Some(pointer) = self.undeclared.iter().find(|pointer| !is_copied(pointer)) else { return Ok(()) };
        let remedy = if stored.schema_version > self.version {
            "the event has a newer version, so use a release that knows it, or remove the field"
        } else {
            "use the name under which the field is stored, not an alias, or remove it"
        };
        Err(AdminError::Invalid(format!(
            "replacement field `{field}` does not exist in version {version} of `{event_type}`; {remedy}",
            field = excerpt(pointer.trim_start_matches('/')),
            version = self.version,
            event_type = excerpt(&self.event_type)
        )))
    }

    /// Checks that `stored` is the current or a former name of the replacement's event type.
    pub(super) fn check_type(&self, event_id: Uuid, stored: &str) -> Result<(), AdminError> {
        if stored == self.event_type || self.formerly.contains(&stored) {
            return Ok(());
        }
        Err(AdminError::Invalid(format!(
            "cannot replace event {event_id}: its type is `{stored}`, but the replacement is `{given}`",
            given = excerpt(&self.event_type)
        )))
    }
}

/// The result of [`skip_all`](super::skip_all).
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "some events may not have been skipped"]
pub struct SkipReport {
    /// The number of skipped events.
    pub skipped: u64,
    /// The number of counted events that were not skipped, because they had changed or because of an error.
    pub not_skipped: u64,
    /// The first 100 errors, and any error that ended the operation.
    pub errors: Vec<(Uuid, AdminError)>,
}
