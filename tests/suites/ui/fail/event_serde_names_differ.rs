use outbox_runtime::prelude::*;

/// `rename_all` causes one error, not one per field.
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
