//! Decoding of received messages into envelopes.

use std::collections::BTreeMap;

use serde_json::json;
use uuid::Uuid;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::event::{
    CloudEvents, Envelope, MAX_AGGREGATE_ID, MAX_AGGREGATE_TYPE, MAX_EVENT_TYPE, MAX_PRODUCER_ID, chain,
    to_validated_json,
};

// Limits for the attributes that are stored with an unreadable message.
const MAX_ATTRIBUTES: usize = 64;
const MAX_ATTRIBUTE_CHARS: usize = 1024;

/// Decodes a CloudEvents message that a [`Source`](crate::transport::Source) has received. The names in `attributes`
/// must not include the protocol's prefix.
///
/// Unlike [`CloudEvents::decode`], this function never fails, so a bad message cannot block a subscription. A message
/// that is invalid, or that a database could not store, becomes an [`UNREADABLE_EVENT`](crate::event::UNREADABLE_EVENT)
/// with the start of its body and attributes. Its ID is derived from `location`, which must identify the message and
/// stay the same on redelivery.
///
/// ```
/// use outbox_runtime::{event::UNREADABLE_EVENT, transport::decode_message};
///
/// let event = decode_message(Default::default(), "text/plain", b"hello", "orders/3/1207");
/// assert_eq!(event.event_type, UNREADABLE_EVENT);
/// ```
pub fn decode_message(
    attributes: BTreeMap<String, String>,
    content_type: &str,
    body: &[u8],
    location: &str,
) -> Envelope {
    let problem = match CloudEvents::decode(&attributes, content_type, body) {
        Ok(envelope) => match validation_error(&envelope) {
            None => return envelope,
            Some(problem) => problem,
        },
        Err(error) => chain(&error),
    };
    let attributes: BTreeMap<String, String> =
        attributes.into_iter().take(MAX_ATTRIBUTES).map(|(name, value)| (storable(&name), storable(&value))).collect();
    let payload = json!({
        "problem": problem,
        "place": storable(location),
        "content_type": storable(content_type),
        "attributes": attributes,
    });
    // Hash the body too, because locations are reused when a topic or stream is recreated.
    let event_id = Uuid::from_u128(xxh3_128_with_seed(body, xxh3_64(location.as_bytes())));
    Envelope::unreadable(event_id, payload, body)
}

/// Truncates `text` and replaces U+0000, which PostgreSQL cannot store.
fn storable(text: &str) -> String {
    text.chars().take(MAX_ATTRIBUTE_CHARS).map(|c| if c == '\0' { '\u{fffd}' } else { c }).collect()
}

/// Returns the reason why the consumer's database could not store the envelope, if any.
///
/// An outbox never publishes such an event, but another producer might. The consumer would retry the write indefinitely
/// and block the partition.
fn validation_error(envelope: &Envelope) -> Option<String> {
    let context = &envelope.context;
    if context.aggregate_sequence < 1 {
        return Some("`sequence` must be at least 1".into());
    }
    let key = context.ordering_key();
    let names = [
        ("type", envelope.event_type.as_str(), MAX_EVENT_TYPE),
        ("aggregatetype", context.aggregate_type.as_str(), MAX_AGGREGATE_TYPE),
        ("subject", context.aggregate_id.as_str(), MAX_AGGREGATE_ID),
        ("producerid", key.producer_id, MAX_PRODUCER_ID),
        ("sequencename", key.name, MAX_AGGREGATE_TYPE),
        ("sequenceid", key.id, MAX_AGGREGATE_ID),
    ];
    for (name, value, max_chars) in names {
        if value.contains('\0') || value.chars().count() > max_chars {
            return Some(format!("`{name}` is longer than {max_chars} characters, or contains U+0000"));
        }
    }
    if let Some(problem) = key.validation_error() {
        return Some(problem);
    }
    if context.headers.iter().any(|(name, value)| name.contains('\0') || value.contains('\0')) {
        return Some("a header contains U+0000".into());
    }
    // Sources replace invalid UTF-8 with this character, which could make different events look like duplicates.
    let is_lossy = |name: &str| context.headers.get(name).is_some_and(|value| value.contains('\u{fffd}'));
    if context.is_foreign() && (is_lossy("id") || is_lossy("source")) {
        return Some("`id` or `source` contains invalid UTF-8 or U+FFFD".into());
    }
    let error = to_validated_json(&envelope.payload).err()?;
    Some(chain(&error.redacted(&envelope.event_type, envelope.schema_version)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::UNREADABLE_EVENT;

    #[test]
    fn invalid_ordering_key_is_unreadable() {
        let decoded_type = |name: &str, value: &str| {
            let mut sent = Envelope::new("order.paid", 1, json!({}));
            sent.context.aggregate_sequence = 1;
            let message = CloudEvents::default().encode(&sent);
            let mut attributes: BTreeMap<String, String> =
                message.attributes.into_iter().map(|(name, value)| (name.into_owned(), value)).collect();
            attributes.insert(name.to_owned(), value.to_owned());
            decode_message(attributes, &message.content_type, &message.body, "here").event_type
        };
        for (name, max_chars) in [("producerid", 64), ("sequencename", 64), ("sequenceid", 255)] {
            assert_eq!(decoded_type(name, &"x".repeat(max_chars)), "order.paid");
            assert_eq!(decoded_type(name, &"x".repeat(max_chars + 1)), UNREADABLE_EVENT);
            assert_eq!(decoded_type(name, "a\0"), UNREADABLE_EVENT);
            assert_eq!(decoded_type(name, "a/b") == UNREADABLE_EVENT, name != "sequenceid");
        }
    }

    #[test]
    fn foreign_event_with_a_lossy_id_or_a_reserved_key_is_unreadable() {
        let decoded_type = |id: &[u8], body: &str| {
            let id = String::from_utf8_lossy(id);
            let attributes = [("specversion", "1.0"), ("id", &id), ("source", "/bank"), ("type", "paid")];
            let attributes = attributes.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
            decode_message(attributes, "application/json", body.as_bytes(), "here").event_type
        };
        assert_eq!(decoded_type(b"a", "{}"), "paid");
        assert_eq!(decoded_type(b"a\xff", "{}"), UNREADABLE_EVENT);
        assert_eq!(decoded_type(b"a", r#"{"z": 1, "$serde_json::private::RawValue": "x"}"#), UNREADABLE_EVENT);
    }

    #[test]
    fn sequence_below_one_is_unreadable() {
        let decoded_type = |sequence: i64| {
            let mut sent = Envelope::new("order.paid", 1, json!({}));
            sent.context.aggregate_sequence = sequence;
            let message = CloudEvents::default().encode(&sent);
            let attributes = message.attributes.into_iter().map(|(name, value)| (name.into_owned(), value)).collect();
            decode_message(attributes, &message.content_type, &message.body, "here").event_type
        };
        assert_eq!(
            [i64::MIN, 0, 1, i64::MAX].map(decoded_type),
            [UNREADABLE_EVENT, UNREADABLE_EVENT, "order.paid", "order.paid"]
        );
    }
}
