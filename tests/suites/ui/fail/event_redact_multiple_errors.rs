use outbox_runtime::DomainEvent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "card.charged", version = 1, redact(crad, "card", card.number, total_cents, total_cents, cvc))]
struct CardCharged {
    card: String,
    #[serde(skip)]
    cvc: String,
    total_cents: i64,
}

fn main() {}
