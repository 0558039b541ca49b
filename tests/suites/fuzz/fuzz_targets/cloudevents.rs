//! Decodes a CloudEvents message, and checks that the envelope survives a round trip in binary and structured mode.
//!
//! The input is a line with the content type, one `name: value` line per attribute, an empty line and the body.
#![no_main]

use libfuzzer_sys::fuzz_target;
use outbox_runtime::{
    Envelope,
    event::{CloudEvents, MAX_PAYLOAD_DEPTH},
};
use serde_json::Value;

fuzz_target!(|input: &[u8]| run(input));

fn run(input: &[u8]) {
    let Some(end) = input.windows(2).position(|pair| pair == b"\n\n") else { return };
    let head = String::from_utf8_lossy(&input[..end]);
    let mut lines = head.lines();
    let content_type = lines.next().unwrap_or_default();
    let attributes = lines.filter_map(|line| line.split_once(": "));
    let Ok(event) = CloudEvents::decode(attributes, content_type, &input[end + 2..]) else { return };
    // `Debug` runs the redaction code.
    std::hint::black_box(format!("{event:?}"));
    if is_encodable(&event) {
        check_round_trip(event);
    }
}

fn check_round_trip(mut event: Envelope) {
    // The hashed sequence ID of a foreign event can equal its subject. Decoding represents that key as `None`.
    if event.context.sequence_id.as_ref() == Some(&event.context.aggregate_id) {
        event.context.sequence_id = None;
    }
    for codec in [CloudEvents::default(), CloudEvents::default().structured()] {
        let message = codec.encode(&event);
        let decoded = CloudEvents::decode(message.attributes, &message.content_type, &message.body);
        assert_eq!(decoded.expect("failed to decode an encoded event"), event, "{codec:?}");
    }
}

/// Returns whether the event is within the limits of the wire format.
///
/// Structured mode adds a level of nesting, which can exceed the JSON parser's limit if the payload is deeper than
/// `save` allows.
fn is_encodable(event: &Envelope) -> bool {
    depth(&event.payload) <= MAX_PAYLOAD_DEPTH
}

fn depth(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(depth).max().unwrap_or(0),
        Value::Object(fields) => 1 + fields.values().map(depth).max().unwrap_or(0),
        _ => 0,
    }
}
