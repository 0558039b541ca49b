//! Basic events: with and without fields, retired and private.

use outbox_runtime::DomainEvent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.sent", version = 1)]
pub struct ParcelSent {
    pub to: String,
    pub grams: Option<u32>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(version = 1, type = "parcel.lost")]
pub struct ParcelLost {}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.weighed-v1.kg_2", version = 1, retired)]
pub struct ParcelWeighed {
    pub kilograms: u8,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.scanned", version = 1)]
struct ParcelScanned {
    r#type: String,
    /// Never serialized, and optional when deserializing.
    #[serde(skip_serializing)]
    by: Option<String>,
    #[serde(skip_serializing, default)]
    at: String,
    /// An `Option` behind a type alias.
    #[serde(skip_serializing)]
    note: Note,
    /// An `Option` inside a wrapper type.
    #[serde(skip_serializing)]
    seals: Box<Option<Vec<String>>>,
}
type Note = Option<String>;

/// An event may be defined inside a function.
pub fn in_a_function() -> &'static str {
    #[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
    #[event(type = "parcel.opened", version = 1)]
    struct ParcelOpened {}

    let scanned =
        ParcelScanned { r#type: String::new(), by: None, at: String::new(), note: None, seals: Box::default() };
    drop((scanned.r#type, scanned.by, scanned.at, scanned.note, scanned.seals));
    <ParcelOpened as outbox_runtime::Payload>::TYPE
}
