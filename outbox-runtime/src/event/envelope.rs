//! Undecoded events and their metadata.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The event type of the marker that is published in place of a skipped event.
///
/// The marker has the skipped event's ID and sequence number. Its payload contains the original event type, the schema
/// version and the reason. Consumers advance their position without calling a handler.
pub const SKIPPED_EVENT: &str = "outbox.skipped";

/// The event type that a source assigns to a message it cannot decode.
///
/// Consumers quarantine these events. The payload describes the message and its location in the broker.
pub const UNREADABLE_EVENT: &str = "outbox.unreadable";

/// The maximum length of an aggregate type, in characters.
pub const MAX_AGGREGATE_TYPE: usize = 64;
/// The maximum length of an event type, in characters.
pub const MAX_EVENT_TYPE: usize = 128;
/// The maximum length of an aggregate ID (the encoded primary key), in characters.
pub const MAX_AGGREGATE_ID: usize = 255;

/// The header that carries the replay ID on replayed events.
pub const REPLAY_HEADER: &str = "outbox-replay";

/// String headers attached to an event, such as `traceparent`.
#[doc(alias = "metadata")]
pub type Headers = BTreeMap<String, String>;

/// The metadata of an event. Part of every [`Envelope`] and [`RawEvent`], and passed to upcasters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EventContext {
    /// The event ID. It is assigned by `emit` and is the same for every delivery.
    pub event_id: Uuid,
    /// The aggregate type, as set by `#[aggregate(name = "…")]`.
    pub aggregate_type: String,
    /// The encoded primary key of the aggregate's row.
    pub aggregate_id: String,
    /// The event's sequence number within its aggregate. Sequences start at 1 and have no gaps.
    pub aggregate_sequence: i64,
    /// The time the event was emitted, by the producer's clock, with microsecond precision.
    pub occurred_at: DateTime<Utc>,
    /// The headers stored with the event.
    #[serde(default)]
    pub headers: Headers,
}

/// A stored event whose payload has not been decoded.
///
/// The `Debug` output masks the payload with [`redacted`](crate::redacted).
#[derive(Clone, PartialEq)]
#[non_exhaustive]
pub struct RawEvent {
    /// The event type, such as `order.placed`.
    pub event_type: String,
    /// The schema version of the payload.
    pub version: u16,
    /// The JSON payload.
    pub payload: serde_json::Value,
    /// The event's metadata.
    pub context: EventContext,
}

impl RawEvent {
    /// Creates an event with a default context. Useful for testing upcasters and event sets.
    pub fn new(event_type: impl Into<String>, version: u16, payload: serde_json::Value) -> Self {
        Self { event_type: event_type.into(), version, payload, context: EventContext::default() }
    }
}

/// An event as sent by a publisher and received by a consumer.
///
/// Duplicates have the same `event_id` and `aggregate_sequence` as the original. The `Debug` output masks the payload
/// with [`redacted`](crate::redacted).
///
/// ```
/// use outbox_runtime::Envelope;
///
/// let json = serde_json::json!({
///     "event_id": "0193d7f0-0000-7000-8000-000000000000",
///     "aggregate_type": "order", "aggregate_id": "42", "aggregate_sequence": 1,
///     "occurred_at": "2026-01-01T00:00:00Z",
///     "event_type": "order.paid", "schema_version": 1, "payload": {"payment": 7},
/// });
/// let envelope: Envelope = serde_json::from_value(json)?;
/// assert_eq!(envelope.context.aggregate_id, "42");
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
#[doc(alias = "message")]
pub struct Envelope {
    /// The event's metadata.
    #[serde(flatten)]
    pub context: EventContext,
    /// The event type, such as `order.placed`.
    pub event_type: String,
    /// The schema version of the payload.
    pub schema_version: u16,
    /// The JSON payload.
    pub payload: serde_json::Value,
}

impl Envelope {
    /// Returns the ID to use for broker-side deduplication.
    ///
    /// This is the event ID, or `<event ID>:<replay ID>` for a replayed event, so that the broker does not discard the
    /// replay as a duplicate of the original.
    pub fn deduplication_id(&self) -> String {
        let id = self.context.event_id;
        match self.context.headers.get(REPLAY_HEADER) {
            Some(replay) => format!("{id}:{replay}"),
            None => id.to_string(),
        }
    }

    /// Returns the payload of the [`SKIPPED_EVENT`] marker that replaces this event.
    pub(crate) fn skip_marker_payload(&self, reason: &str) -> serde_json::Value {
        serde_json::json!({
            "event_type": self.event_type,
            "schema_version": self.schema_version,
            "reason": reason,
        })
    }

    /// Converts the envelope into a [`RawEvent`] for decoding.
    pub fn into_raw(self) -> RawEvent {
        RawEvent {
            event_type: self.event_type,
            version: self.schema_version,
            payload: self.payload,
            context: self.context,
        }
    }
}

impl From<RawEvent> for Envelope {
    fn from(raw: RawEvent) -> Self {
        Self { context: raw.context, event_type: raw.event_type, schema_version: raw.version, payload: raw.payload }
    }
}
