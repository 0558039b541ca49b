//! Tables, messages and lock files in the formats of published releases. Never change or regenerate the fixtures.

use std::{collections::BTreeMap, fs};

use outbox_runtime::{
    MigrateOptions,
    event::{
        CAUSATION_HEADER, COMPATIBLE_VERSION_HEADER, CORRELATION_HEADER, CloudEvents, EventDescriptor, REPLAY_HEADER,
        TENANT_HEADER,
    },
    prelude::*,
};
use outbox_test_support::released::schema_of_0_1;
use sea_orm::DbBackend;
use serde_json::{Value, json};

use crate::schema::{LockDir, single_problem};

#[test]
fn migration_of_0_1_is_unchanged() {
    for backend in [DbBackend::Postgres, DbBackend::MySql, DbBackend::Sqlite] {
        let sql = MigrateOptions::default().sql(backend).unwrap();
        assert!(sql.starts_with(&schema_of_0_1(backend)), "the released migration for {backend:?} has changed");
    }
}

#[derive(Deserialize)]
struct Message {
    content_type: String,
    attributes: BTreeMap<String, String>,
    body: Value,
}

/// Returns the event that both messages contain.
fn event() -> Envelope {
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

#[test]
fn messages_of_0_1_are_read_and_written() {
    for (codec, fixture) in [
        (CloudEvents::default(), include_str!("../../data/released/0.1/binary.json")),
        (CloudEvents::default().structured(), include_str!("../../data/released/0.1/structured.json")),
    ] {
        let Message { content_type, attributes, body } = serde_json::from_str(fixture).unwrap();
        assert_eq!(CloudEvents::decode(&attributes, &content_type, body.to_string().as_bytes()).unwrap(), event());

        let encoded = codec.encode(&event());
        assert_eq!(encoded.content_type, content_type);
        assert_eq!(serde_json::from_slice::<Value>(&encoded.body).unwrap(), body);
        let written: BTreeMap<String, String> =
            encoded.attributes.into_iter().map(|(name, value)| (name.into_owned(), value)).collect();
        assert_eq!(written, attributes);
    }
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

#[test]
fn lock_files_of_0_1_are_accepted_and_enforced() {
    let locks = LockDir::new();
    for (name, text) in [
        ("released.placed.json", include_str!("../../data/released/0.1/schemas/released.placed.json")),
        ("released.minted.json", include_str!("../../data/released/0.1/schemas/released.minted.json")),
    ] {
        fs::write(locks.path().join(name), text).unwrap();
    }
    let events = || EventDescriptor::all().filter(|event| event.event_type.starts_with("released."));
    locks.lock().check_events(events()).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(events().count(), 2);

    locks.replace("released.placed.json", r#""v1": "{ order_id: 3,"#, r#""v1": "{ order_id: 4,"#);
    let text = single_problem(locks.lock().check_events(events()));
    assert!(text.starts_with("stored events of `released.placed` version 1 would be"), "{text}");
}
