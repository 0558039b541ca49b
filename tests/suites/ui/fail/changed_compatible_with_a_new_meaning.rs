use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 4)]
#[changed(in = 2, retyped(total: i64, with = times_100), compatible)]
#[changed(in = 3, retyped(total: i64), external, compatible)]
#[changed(in = 4, renamed(total => net), added(total = 0), compatible)]
struct Placed {
    net: i64,
    total: i64,
}

fn main() {}
