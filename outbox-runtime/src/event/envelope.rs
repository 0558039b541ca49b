//! Undecoded events and their metadata.

use std::{collections::BTreeMap, fmt};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

/// The event type of the marker that is published in place of a skipped event.
///
/// The marker has the skipped event's ID and sequence number. Its payload contains the original event type, the schema
/// version and the reason. Consumers advance their position without calling a handler.
pub const SKIPPED_EVENT: &str = "outbox.skipped";

/// The event type of the marker that a broker gets in place of an event with `#[event(local)]`.
///
/// The marker has the event's ID, time, aggregate, sequence number and tenant. Its payload is an empty object, and it
/// has no other header of the event. Consumers advance their position without calling a handler.
///
/// A consumer of a broker also gets markers when it catches up from the log. If the broker rejects a marker, fix the
/// cause and retry it, because a skip or a replacement publishes the same marker.
pub const LOCAL_EVENT: &str = "outbox.local";

/// The event type that a source assigns to a message it cannot decode.
///
/// Consumers quarantine these events. The payload has the message's location in the broker, its size and the first
/// 64 KiB of its body.
pub const UNREADABLE_EVENT: &str = "outbox.unreadable";

/// Keeps an unreadable message small enough to be parked on any database, even as an array of bytes.
const MAX_UNREADABLE_BYTES: usize = 64 << 10;

/// The producer ID of [foreign](EventContext::is_foreign) events. The ID of an outbox cannot contain a colon.
pub(crate) const FOREIGN_PRODUCER: &str = "outbox:foreign";

/// The prefix of a shared sequence's name. Must match the macros and `outbox_append`.
const SHARED_SEQUENCE_PREFIX: &str = "outbox.shared.";
/// The ID of every shared sequence.
pub(crate) const SHARED_SEQUENCE_ID: &str = "all";

/// Returns whether a sequence name is that of a shared sequence, which orders the events of several aggregates.
pub(crate) fn is_shared_sequence(sequence_name: &str) -> bool {
    sequence_name.starts_with(SHARED_SEQUENCE_PREFIX)
}

/// Returns the ID of the sequence that numbers an aggregate's events.
pub(crate) fn sequence_id<'a>(sequence_name: &str, aggregate_id: &'a str) -> &'a str {
    if is_shared_sequence(sequence_name) { SHARED_SEQUENCE_ID } else { aggregate_id }
}

/// The maximum length of a producer ID, in characters.
pub const MAX_PRODUCER_ID: usize = 64;
/// The maximum length of an aggregate type, in characters.
pub const MAX_AGGREGATE_TYPE: usize = 64;
/// The maximum length of an event type, in characters.
pub const MAX_EVENT_TYPE: usize = 128;
/// The maximum length of an aggregate ID (the encoded primary key), in characters.
pub const MAX_AGGREGATE_ID: usize = 255;

/// The header with the replay ID on events that a replay publishes again.
pub const REPLAY_HEADER: &str = "outbox-replay";

/// The header with the name of the only consumer that a replayed event is meant for. All others must acknowledge the
/// message without processing or recording it.
pub const RECIPIENT_HEADER: &str = "outbox-recipient";

/// The header, with the value `true`, on events from whose payload an erasure has cleared a value.
pub const ERASED_HEADER: &str = "outbox-erased";

/// The header with the oldest schema version whose readers can read the event. Absent if that is the event's version.
pub const COMPATIBLE_VERSION_HEADER: &str = "compatibleversion";

/// The header with the stored size of an event whose payload the feed has omitted. No handler receives it.
pub(crate) const OMITTED_HEADER: &str = "outbox-omitted-bytes";

/// String headers attached to an event, such as `traceparent`.
#[doc(alias = "metadata")]
pub type Headers = BTreeMap<String, String>;

/// Gives the headers of a stored event or message their current names. Format 0 has another [`REPLAY_HEADER`].
pub(crate) fn upgrade_headers(mut headers: Headers) -> Headers {
    if let Some(replay) = headers.remove("outbox-redelivery") {
        headers.entry(REPLAY_HEADER.to_owned()).or_insert(replay);
    }
    headers
}

fn deserialize_headers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Headers, D::Error> {
    Headers::deserialize(deserializer).map(upgrade_headers)
}

/// The metadata of an event. Part of every [`Envelope`], and passed to upcasters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct EventContext {
    /// The event ID. It is assigned by `emit` and is the same for every delivery.
    pub event_id: Uuid,
    /// The aggregate type, as set by `#[aggregate(name = "…")]`.
    pub aggregate_type: String,
    /// The encoded primary key of the aggregate's row.
    pub aggregate_id: String,
    /// The event's number in the sequence that [`ordering_key`](Self::ordering_key) identifies. Sequences start at 1
    /// and have no gaps.
    pub aggregate_sequence: i64,
    /// The ID of the outbox in which the event's sequence started. `outbox:foreign` for a [foreign](Self::is_foreign)
    /// event, and empty if unknown.
    #[serde(default)]
    pub producer_id: String,
    /// The name of the event's sequence, if it differs from `aggregate_type`, as it does after a rename or in a
    /// shared sequence.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence_name: Option<String>,
    /// The ID of the event's sequence, if it differs from `aggregate_id`, as it does in a shared sequence or for
    /// a tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence_id: Option<String>,
    /// The time the event was emitted, by the producer's clock, with microsecond precision.
    pub occurred_at: DateTime<Utc>,
    /// The headers stored with the event.
    #[serde(default, deserialize_with = "deserialize_headers")]
    pub headers: Headers,
}

impl EventContext {
    /// Returns whether this is a CloudEvents message that no outbox produced.
    ///
    /// A message counts as an outbox's if its `source` starts with `urn:outbox:`, its `type` starts with `outbox.`, or
    /// it has both `sequencename` and `sequenceid`. With a UUID as its `id`, one of those two is enough, and so are
    /// `aggregatetype`, `sequence` and `schemaversion` together.
    ///
    /// A foreign event is decoded as follows:
    ///
    /// | Field | Value |
    /// | --- | --- |
    /// | `event_id` | A UUID derived from `source` and `id` |
    /// | `aggregate_type`, `aggregate_sequence` | `outbox.foreign` and 1 |
    /// | `aggregate_id` | The first 255 characters of `subject`, or empty |
    /// | `occurred_at` | `time`, or the time of receipt |
    /// | `schema_version` | `schemaversion` if it is a version number, or 1 |
    /// | `headers` | All attributes, except those that start with `outbox-` |
    ///
    /// Its payload is always an object, so that a struct can describe it:
    ///
    /// | Data | Payload |
    /// | --- | --- |
    /// | A JSON object | The object |
    /// | None, or `null` | `{}` |
    /// | Other JSON, or UTF-8 text (`text/*` or XML) | `{"data": …}` |
    /// | Other bytes | `{"data_base64": "…"}` |
    pub fn is_foreign(&self) -> bool {
        self.producer_id == FOREIGN_PRODUCER
    }

    /// Returns the key of the sequence in which the event was numbered.
    pub fn ordering_key(&self) -> OrderingKey<'_> {
        OrderingKey {
            producer_id: &self.producer_id,
            name: self.sequence_name.as_deref().unwrap_or(&self.aggregate_type),
            id: self.sequence_id.as_deref().unwrap_or(&self.aggregate_id),
        }
    }
}

/// Identifies a sequence of events. Events with the same key are numbered, published and applied in order.
///
/// The key does not change when an aggregate is renamed, and differs between services that use the same aggregate
/// names. It is displayed as `<producer ID>/<name>/<ID>`, where only the ID can contain a slash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct OrderingKey<'a> {
    /// The ID of the outbox in which the sequence started.
    pub producer_id: &'a str,
    /// The aggregate's original name, or `outbox.shared.<name>` if the aggregate belongs to a shared sequence.
    pub name: &'a str,
    /// The aggregate's ID, `<tenant>/<ID>` for a tenant's aggregate, or `all` in a shared sequence.
    pub id: &'a str,
}

impl<'a> OrderingKey<'a> {
    /// Parses the displayed form of a key. Returns `None` if `text` has fewer than three parts.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (producer_id, rest) = text.split_once('/')?;
        let (name, id) = rest.split_once('/')?;
        Some(Self { producer_id, name, id })
    }

    /// Returns the reason why the displayed form could be truncated or equal that of another key, if any.
    pub(crate) fn validation_error(&self) -> Option<String> {
        if self.producer_id.contains('/') || self.name.contains('/') {
            return Some("the producer ID or sequence name contains a slash".into());
        }
        let parts = [
            ("producer ID", self.producer_id, MAX_PRODUCER_ID),
            ("sequence name", self.name, MAX_AGGREGATE_TYPE),
            ("sequence ID", self.id, MAX_AGGREGATE_ID),
        ];
        let (part, _, max_chars) =
            parts.into_iter().find(|(_, value, max_chars)| value.chars().count() > *max_chars)?;
        Some(format!("the {part} is longer than {max_chars} characters"))
    }
}

impl fmt::Display for OrderingKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.producer_id, self.name, self.id)
    }
}

/// An event with its JSON payload, as sent by a publisher and received by a consumer.
///
/// Duplicates have the same `event_id` and `aggregate_sequence` as the original. The `Debug` output masks the payload
/// with [`redacted`](crate::event::redacted).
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
    /// Creates an event with a default context. Useful for testing upcasters and event sets.
    pub fn new(event_type: impl Into<String>, schema_version: u16, payload: serde_json::Value) -> Self {
        Self { context: EventContext::default(), event_type: event_type.into(), schema_version, payload }
    }

    /// Returns the oldest schema version whose readers can read the payload. This is the event's own version, unless
    /// it has a valid [`COMPATIBLE_VERSION_HEADER`].
    pub fn compatible_version(&self) -> u16 {
        let declared = self.context.headers.get(COMPATIBLE_VERSION_HEADER).and_then(|value| value.parse::<u16>().ok());
        declared.filter(|version| (1..self.schema_version).contains(version)).unwrap_or(self.schema_version)
    }

    /// Returns whether an erasure has cleared a value in the payload. Removing only custom headers does not count.
    pub fn is_erased(&self) -> bool {
        // A skip marker has the headers of the event that it replaces.
        self.context.headers.get(ERASED_HEADER).is_some_and(|value| value == "true")
            && self.event_type != SKIPPED_EVENT
            && !self.context.is_foreign()
    }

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

    /// Creates an [`UNREADABLE_EVENT`]. It has a sequence of its own, so that it blocks no other event.
    ///
    /// Adds the start of `body` and its size to the object `payload`.
    pub(crate) fn unreadable(event_id: Uuid, mut payload: serde_json::Value, body: &[u8]) -> Self {
        // PostgreSQL cannot store U+0000 in text.
        let stored = match str::from_utf8(body).ok().filter(|text| !text.contains('\0')) {
            Some(text) => serde_json::json!(text.get(..text.floor_char_boundary(MAX_UNREADABLE_BYTES))),
            None => serde_json::json!({ "bytes": body.get(..MAX_UNREADABLE_BYTES).unwrap_or(body) }),
        };
        if let Some(fields) = payload.as_object_mut() {
            fields.extend([("body".to_owned(), stored), ("size".to_owned(), body.len().into())]);
        }
        let context = EventContext {
            event_id,
            aggregate_type: UNREADABLE_EVENT.into(),
            aggregate_id: event_id.to_string(),
            aggregate_sequence: 1,
            ..EventContext::default()
        };
        Self { context, event_type: UNREADABLE_EVENT.into(), schema_version: 1, payload }
    }

    /// Returns the stored size of the event, if its payload and stored headers have yet to be read from the log.
    pub(crate) fn omitted_bytes(&self) -> Option<usize> {
        self.payload.is_null().then(|| self.context.headers.get(OMITTED_HEADER)?.parse().ok()).flatten()
    }

    /// Estimates the number of bytes that the envelope occupies in memory, or will once its payload is read.
    pub(crate) fn memory_size(&self) -> usize {
        /// A long string takes as much memory as its JSON text, and small objects take about 40 times as much.
        const EXPANSION: usize = 16;
        if let Some(bytes) = self.omitted_bytes() {
            return bytes.saturating_mul(EXPANSION).min(1 << 30);
        }
        let EventContext { aggregate_type, aggregate_id, producer_id, headers, .. } = &self.context;
        let names = self.event_type.len() + aggregate_type.len() + aggregate_id.len() + producer_id.len();
        let headers: usize = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        size_of::<Self>() + names + headers + heap_size(&self.payload)
    }
}

fn heap_size(value: &serde_json::Value) -> usize {
    use serde_json::Value;

    /// A B-tree node allocates this many entries, and is about half full.
    const NODE_CAPACITY: usize = 11;
    match value {
        Value::String(text) => text.capacity(),
        Value::Array(items) => items.capacity() * size_of::<Value>() + items.iter().map(heap_size).sum::<usize>(),
        Value::Object(fields) if !fields.is_empty() => {
            let nodes = (2 * fields.len()).max(NODE_CAPACITY) * size_of::<(String, Value)>();
            nodes + fields.iter().map(|(name, value)| name.len() + heap_size(value)).sum::<usize>()
        }
        _ => 0,
    }
}
