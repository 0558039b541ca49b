use outbox_runtime::prelude::*;

/// Declared once for all fields, so it is one mistake.
#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
#[serde(rename_all(serialize = "camelCase"))]
struct OrderPlaced {
    total_cents: i64,
    placed_by: String,
    city: String,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.paid", version = 1)]
struct OrderPaid {
    #[serde(rename(serialize = "kind", deserialize = "sort"))]
    payment: String,
    #[serde(rename(serialize = "at"), alias = "at")]
    day: String,
    #[serde(rename(deserialize = "note"), skip_serializing)]
    remark: Option<String>,
}

fn main() {}
