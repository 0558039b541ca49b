use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
#[serde(rename_all = "camelCase", tag = "kind")]
struct OrderPlaced {
    total_cents: i64,
}

fn main() {}
