//! What a broker has delivered, as an event.

use std::collections::BTreeMap;

use serde_json::json;
use uuid::Uuid;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128_with_seed};

use crate::{
    event::{
        CloudEvents, Envelope, EventContext, MAX_AGGREGATE_ID, MAX_AGGREGATE_TYPE, MAX_EVENT_TYPE, RawEvent,
        UNREADABLE_EVENT, to_checked_value,
    },
    telemetry::chain,
};

/// Reads a message, its attributes without their prefix.
///
/// One that no outbox has published becomes an event of its own, of an aggregate of its own, which the consumer quarantines: its
/// body and attributes are kept, and nobody waits behind it. `place` tells it from all others, and is the same when it is delivered again.
pub(super) fn event(attributes: BTreeMap<String, String>, content_type: &str, body: &[u8], place: &str) -> Envelope {
    let problem = match CloudEvents::decode(&attributes, content_type, body) {
        Ok(envelope) => match unfit(&envelope) {
            None => return envelope,
            Some(problem) => problem,
        },
        Err(error) => chain(&error),
    };
    // PostgreSQL stores no U+0000 in texts.
    let text = std::str::from_utf8(body).ok().filter(|text| !text.contains('\0'));
    let kept = text.map_or_else(|| json!({ "bytes": body }), |text| json!(text));
    let attributes: BTreeMap<String, String> = attributes
        .into_iter()
        .map(|(name, value)| (name.replace('\0', "\u{fffd}"), value.replace('\0', "\u{fffd}")))
        .collect();
    let payload = json!({
        "problem": problem, "place": place, "content_type": content_type.replace('\0', "\u{fffd}"), "attributes": attributes, "body": kept,
    });
    // With the body: places begin anew when a topic or a stream does.
    let event_id = Uuid::from_u128(xxh3_128_with_seed(body, xxh3_64(place.as_bytes())));
    let context = EventContext {
        event_id,
        aggregate_type: UNREADABLE_EVENT.into(),
        aggregate_id: event_id.to_string(),
        aggregate_sequence: 1,
        ..EventContext::default()
    };
    RawEvent { ty: UNREADABLE_EVENT.into(), version: 1, payload, context }.into()
}

/// What no database of a consumer would take, and no outbox publishes: it would be refused for ever, and stop its partition.
fn unfit(envelope: &Envelope) -> Option<String> {
    let context = &envelope.context;
    if context.aggregate_sequence < 1 {
        return Some("`sequence` is below 1, with which an aggregate begins".into());
    }
    let names = [
        ("type", &envelope.event_type, MAX_EVENT_TYPE),
        ("aggregatetype", &context.aggregate_type, MAX_AGGREGATE_TYPE),
        ("subject", &context.aggregate_id, MAX_AGGREGATE_ID),
    ];
    for (name, value, most) in names {
        if value.contains('\0') || value.chars().count() > most {
            return Some(format!("`{name}` is longer than {most} characters, or contains U+0000"));
        }
    }
    if context.headers.iter().any(|(name, value)| name.contains('\0') || value.contains('\0')) {
        return Some("a header contains U+0000".into());
    }
    let refused = to_checked_value(&envelope.payload).err()?;
    Some(chain(&refused.redacted(&envelope.event_type, envelope.schema_version)))
}

/// The name without this prefix, in small letters; `None` if it has none.
pub(super) fn without(prefix: &str, name: &str) -> Option<String> {
    let start = name.get(..prefix.len())?;
    start.eq_ignore_ascii_case(prefix).then(|| name.get(prefix.len()..).unwrap_or_default().to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `MariaDB` would refuse its position, again and again.
    #[test]
    fn an_aggregate_begins_with_1() {
        let read = |sequence: i64| {
            let mut sent: Envelope = RawEvent::new("order.paid", 1, json!({})).into();
            sent.context.aggregate_sequence = sequence;
            let message = CloudEvents::default().encode(&sent);
            let attributes = message.attributes.into_iter().map(|(name, value)| (name.into_owned(), value)).collect();
            event(attributes, &message.content_type, &message.body, "here").event_type
        };
        assert_eq!(
            [i64::MIN, 0, 1, i64::MAX].map(read),
            [UNREADABLE_EVENT, UNREADABLE_EVENT, "order.paid", "order.paid"]
        );
    }
}
