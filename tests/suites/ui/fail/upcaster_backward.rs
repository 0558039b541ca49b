use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 3)]
#[changed(in = 2, renamed(cents => amount))]
#[changed(in = 3, renamed(amount => total), external)]
struct Placed {
    total: i64,
}

#[upcaster]
fn convert(_: PlacedV3, _: &EventContext) -> Result<PlacedV2, BoxError> {
    todo!()
}

fn main() {}
