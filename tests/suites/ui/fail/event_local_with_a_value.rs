use outbox_runtime::DomainEvent;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1, local = false)]
struct OrderPlaced {
    total_cents: i64,
}

fn needs<E: outbox_runtime::DomainEvent>(_: E) {}

fn main() {
    // Must not cause another error: the event traits are still implemented.
    needs(OrderPlaced { total_cents: 1 });
}
