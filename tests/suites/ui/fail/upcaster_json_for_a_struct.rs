use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 3)]
#[changed(in = 2, renamed(cents => amount))]
#[changed(in = 3, renamed(amount => total), external)]
struct Placed {
    total: i64,
}

#[upcaster(event = Placed, from = 2)]
fn convert(_: serde_json::Value, _: &EventContext) -> Result<serde_json::Value, BoxError> {
    todo!()
}

fn main() {}
