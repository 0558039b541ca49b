//! Conversion of CloudEvents that no outbox produced into envelopes.
//!
//! Foreign events share 1,024 unordered keys. Their position rows only serve as locks and make a rebuild fail, so they
//! need no cleanup. Sources always decode these events and the consumer checks the opt-in, so an event that was
//! quarantined earlier keeps its ID and can be retried.

use base64::{Engine as _, prelude::BASE64_STANDARD};
use chrono::{DateTime, SubsecRound as _, Utc};
use serde_json::{Value, json};
use uuid::Uuid;

use super::envelope::{Envelope, EventContext, FOREIGN_PRODUCER, Headers, MAX_AGGREGATE_ID};
use crate::clock;

const AGGREGATE_TYPE: &str = "outbox.foreign";
/// The number of ordering keys that foreign events share, which bounds a consumer's position rows.
const KEYS: u128 = 1024;

/// Returns whether a message is not from an outbox. A damaged event of an outbox must not pass, because it would be
/// applied out of order, and again when it is replayed.
///
/// Other producers use some of the same extensions, such as `aggregatetype`, so only combinations identify an outbox.
pub(super) fn is_foreign(attributes: &Headers) -> bool {
    let has = |name: &str| attributes.contains_key(name);
    let starts_with = |name: &str, prefix: &str| attributes.get(name).is_some_and(|value| value.starts_with(prefix));
    let has_uuid = attributes.get("id").is_some_and(|id| Uuid::try_parse(id).is_ok());
    let has_position = ["aggregatetype", "sequence", "schemaversion"].into_iter().all(has);
    let is_from_outbox = starts_with("source", "urn:outbox:")
        || starts_with("type", "outbox.")
        || (has("sequencename") && has("sequenceid"))
        || (has_uuid && (has_position || has("sequencename") || has("sequenceid")));
    !is_from_outbox
}

/// Builds an envelope from validated attributes, which become its headers.
pub(super) fn envelope(mut attributes: Headers, time: Option<DateTime<Utc>>, data: Value) -> Envelope {
    // These headers control the consumer.
    attributes.retain(|name, _| !name.starts_with("outbox-"));
    let get = |name: &str| attributes.get(name).map_or("", String::as_str);
    let id = get("id");
    let subject = get("subject");
    let event_type = get("type").to_owned();
    let schema_version = get("schemaversion").parse::<u16>().unwrap_or(1).max(1);
    let source = Uuid::new_v5(&Uuid::NAMESPACE_URL, get("source").as_bytes());
    let hash = |text: &str| Uuid::new_v5(&source, text.as_bytes()).as_u128();
    let key = hash(if subject.is_empty() { id } else { subject }) % KEYS;
    let context = EventContext {
        // Inboxes store this ID, so its derivation must never change. The top bit sorts it after time-based IDs,
        // because a rebuild takes the lowest ID for the consumer's oldest event.
        event_id: Uuid::from_u128(hash(id) | (1 << 127)),
        aggregate_type: AGGREGATE_TYPE.into(),
        aggregate_id: subject.chars().take(MAX_AGGREGATE_ID).collect(),
        aggregate_sequence: 1,
        producer_id: FOREIGN_PRODUCER.into(),
        sequence_name: None,
        sequence_id: Some(key.to_string()),
        occurred_at: time.unwrap_or_else(clock::now).trunc_subsecs(6),
        headers: attributes,
    };
    // Events are structs, so the payload must be an object.
    let payload = match data {
        Value::Object(_) => data,
        Value::Null => json!({}),
        _ => json!({ "data": data }),
    };
    Envelope { context, event_type, schema_version, payload }
}

/// Converts data to JSON according to `datacontenttype`. Fails if data that is declared as JSON is malformed.
pub(super) fn parse_data(attributes: &Headers, bytes: &[u8]) -> Result<Value, serde_json::Error> {
    if bytes.is_empty() {
        return Ok(Value::Null);
    }
    let media_type = attributes.get("datacontenttype").and_then(|value| value.split(';').next());
    let media_type = media_type.unwrap_or_default().trim().to_ascii_lowercase();
    let syntax = media_type.rsplit(['/', '+']).next().unwrap_or_default();
    if syntax == "json" {
        return serde_json::from_slice(bytes);
    }
    if media_type.is_empty()
        && let Ok(data) = serde_json::from_slice(bytes)
    {
        return Ok(data);
    }
    let is_text = media_type.is_empty() || media_type.starts_with("text/") || syntax == "xml";
    Ok(match std::str::from_utf8(bytes) {
        // PostgreSQL cannot store U+0000 in text.
        Ok(text) if is_text && !text.contains('\0') => text.into(),
        _ => json!({ "data_base64": BASE64_STANDARD.encode(bytes) }),
    })
}
