use outbox_runtime::DomainEvent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "card.charged", version = 1, redact(card.number))]
struct CardCharged {
    card: String,
    total_cents: i64,
}

fn main() {}
