use outbox_runtime::DomainEvent;
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, Serialize};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "card.charged", version = 1)]
struct CardCharged {
    #[serde(skip_serializing, deserialize_with = "trimmed")]
    token: Option<String>,
    total_cents: i64,
}

fn trimmed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Option::deserialize(deserializer)
}

fn main() {}
