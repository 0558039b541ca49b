use outbox_runtime::prelude::*;
use serde::Deserializer;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "parcel.sent", version = 1)]
struct ParcelSent {
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "trimmed")]
    note: Option<String>,
    grams: u32,
}

fn trimmed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Option::deserialize(deserializer)
}

fn main() {}
