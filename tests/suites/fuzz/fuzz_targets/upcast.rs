//! Upcasts a stored payload. Checks that decoding is deterministic, that the result can be stored and loaded again, and
//! that errors omit redacted values.
//!
//! The input is the JSON array `[event type, version, compatible version, payload]`.
#![no_main]

use std::{collections::BTreeMap, error::Error, fmt::Debug, num::ParseIntError};

use libfuzzer_sys::fuzz_target;
use outbox_runtime::{Envelope, event::COMPATIBLE_VERSION_HEADER, prelude::*};
use serde_json::Value;
use versioning::{
    added::OrderPlaced,
    custom::{GuestRegistered, ReceiptSent},
    removed::BasketFilled,
    renamed::PaymentReceived,
    retyped::InvoicePaid,
    split::CustomerEvent,
};

const MARKER: &str = "s3cr3t-marker";
/// The JSON names of the redacted fields in all versions of `CardCharged`.
const REDACTED_FIELDS: [&str; 3] = ["number", "card", "limits"];

/// Covers the features that `examples/versioning` does not use.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "card.charged", version = 5, formerly = "card.debited", redact(card, limits))]
#[changed(in = 2, json = rename_sum)]
#[changed(in = 3, renamed(number => card))]
#[changed(in = 4, retyped(attempts: String, try_with = parse_attempts))]
#[changed(in = 5, removed(euros: i64), added(cents), external)]
struct CardCharged {
    card: String,
    limits: BTreeMap<String, u8>,
    attempts: u8,
    cents: i64,
    #[serde(flatten)]
    shop: Shop,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
struct Shop {
    city: String,
    till: Option<u16>,
}

fn rename_sum(mut old: Value, _: &EventContext) -> Result<Value, BoxError> {
    let fields = old.as_object_mut().ok_or("payload is not an object")?;
    let sum = fields.remove("sum").ok_or("payload has no sum")?;
    fields.insert("euros".to_owned(), sum);
    Ok(old)
}

fn parse_attempts(attempts: String) -> Result<u8, ParseIntError> {
    attempts.parse()
}

#[upcaster]
fn convert_to_cents(old: CardChargedV4, _: &EventContext) -> Result<CardChargedV5, BoxError> {
    let cents = old.euros.checked_mul(100).ok_or("amount is too large")?;
    Ok(CardChargedV5 { card: old.card, limits: old.limits, attempts: old.attempts, cents, shop: old.shop })
}

fuzz_target!(|input: &[u8]| run(input));

fn run(input: &[u8]) {
    let Ok((event_type, version, compatible, payload)) = serde_json::from_slice::<(String, u16, u16, Value)>(input)
    else {
        return;
    };
    let mut raw = Envelope::new(event_type, version, payload);
    raw.context.headers.insert(COMPATIBLE_VERSION_HEADER.to_owned(), compatible.to_string());

    check_event::<BasketFilled>(&raw);
    check_event::<CardCharged>(&raw);
    check_event::<GuestRegistered>(&raw);
    check_event::<InvoicePaid>(&raw);
    check_event::<OrderPlaced>(&raw);
    check_event::<PaymentReceived>(&raw);
    check_event::<ReceiptSent>(&raw);
    for event in decode_twice::<CustomerEvent>(&raw) {
        match event {
            CustomerEvent::Moved(moved) => check_reload(&moved),
            CustomerEvent::Renamed(renamed) => check_reload(&renamed),
        }
    }
    check_redaction(raw);
}

fn check_event<P: DomainEvent + Debug + PartialEq>(raw: &Envelope) {
    for event in decode_twice::<P>(raw) {
        check_reload(&event);
    }
}

/// Checks that two attempts have the same result. Returns the decoded events, or no events if decoding fails.
fn decode_twice<E: EventSet + Debug + PartialEq>(raw: &Envelope) -> Vec<E> {
    let decode = || E::decode(raw).map_err(|error| error_chain(&error));
    let first = decode();
    assert_eq!(first, decode(), "decoding is not deterministic");
    first.unwrap_or_default()
}

fn check_reload<P: DomainEvent + Debug + PartialEq>(event: &P) {
    let payload = serde_json::to_value(event).expect("failed to serialize a decoded event");
    let loaded = P::load(&Envelope::new(P::TYPE, P::VERSION, payload)).expect("failed to load a serialized event");
    assert_eq!(&loaded, event);
}

fn check_redaction(mut raw: Envelope) {
    // The fuzzer can copy the marker to places that errors may quote.
    if raw.event_type.contains(MARKER) || raw.payload.to_string().contains(MARKER) {
        return;
    }
    for name in REDACTED_FIELDS {
        if let Some(value) = raw.payload.get_mut(name) {
            *value = with_marker(value.take());
        }
    }
    if let Err(error) = CardCharged::load(&raw) {
        let text = error_chain(&error);
        assert!(!text.contains(MARKER), "error contains a redacted value: {text}");
    }
}

/// Appends the marker to every string and object key.
fn with_marker(value: Value) -> Value {
    match value {
        Value::String(text) => Value::String(text + MARKER),
        Value::Array(items) => Value::Array(items.into_iter().map(with_marker).collect()),
        Value::Object(fields) => {
            Value::Object(fields.into_iter().map(|(name, value)| (name + MARKER, with_marker(value))).collect())
        }
        other => other,
    }
}

fn error_chain(error: &dyn Error) -> String {
    match error.source() {
        Some(source) => format!("{error}: {}", error_chain(source)),
        None => error.to_string(),
    }
}
