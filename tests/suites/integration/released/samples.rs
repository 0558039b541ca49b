//! The contents of each format's messages and `schemas` directory. `tests/scripts/write-fixtures` compiles this too.

use std::collections::BTreeMap;

use outbox_runtime::{
    event::{
        CAUSATION_HEADER, COMPATIBLE_VERSION_HEADER, CORRELATION_HEADER, CloudEvents, EventDescriptor, REPLAY_HEADER,
        TENANT_HEADER,
    },
    prelude::*,
};
use serde_json::{Value, json};

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub content_type: String,
    pub attributes: BTreeMap<String, String>,
    pub body: Value,
}

/// Returns the name of each message's file, and the message that the library writes for [`event`].
pub fn messages() -> [(&'static str, Message); 2] {
    let encode = |codec: CloudEvents| {
        let encoded = codec.encode(&event());
        Message {
            content_type: encoded.content_type.into(),
            attributes: encoded.attributes.into_iter().map(|(name, value)| (name.into_owned(), value)).collect(),
            body: serde_json::from_slice(&encoded.body).unwrap(),
        }
    };
    [("binary.json", encode(CloudEvents::default())), ("structured.json", encode(CloudEvents::default().structured()))]
}

/// Returns the event that both messages contain.
pub fn event() -> Envelope {
    let mut event = Envelope::new("order.raised", 2, json!({ "by_cents": 500 }));
    let context = &mut event.context;
    context.event_id = "01900000-0000-7000-8000-000000000001".parse().unwrap();
    context.aggregate_type = "order".into();
    context.aggregate_id = "42".into();
    context.aggregate_sequence = 7;
    context.producer_id = "shop".into();
    context.sequence_name = Some("purchase".into());
    context.sequence_id = Some("acme/42".into());
    context.occurred_at = "2026-01-02T03:04:05.000001Z".parse().unwrap();
    for (name, value) in [
        (COMPATIBLE_VERSION_HEADER, "1"),
        (CORRELATION_HEADER, "request"),
        (CAUSATION_HEADER, "command"),
        (REPLAY_HEADER, "7"),
        (TENANT_HEADER, "acme"),
    ] {
        context.headers.insert(name.to_owned(), value.to_owned());
    }
    event
}

pub fn locked_events() -> impl Iterator<Item = &'static EventDescriptor> {
    EventDescriptor::all().filter(|event| event.event_type.starts_with("released."))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Currency {
    Inr,
    Eur,
}

/// An order was placed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "released.placed", version = 2)]
#[changed(in = 2, added(currency = Currency::Inr))]
pub struct Placed {
    pub order_id: u64,
    pub amount: i64,
    pub currency: Currency,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct CrateWeight {
    pub grams: u64,
}

/// `transparent` must not apply to version 1, which has two fields.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "released.minted", version = 2, redact(mint))]
#[serde(transparent)]
#[changed(in = 2, removed(mint: String))]
pub struct Minted {
    pub weight: CrateWeight,
}
