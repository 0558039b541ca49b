use outbox_runtime::DomainEvent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "card.charged", version = 1)]
struct CardCharged {
    #[serde(skip_serializing)]
    token: Secret,
    total_cents: i64,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Secret(String);

fn main() {}
