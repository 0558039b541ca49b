use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 1)]
#[changed(in = 1, added(x = 1))]
struct E {
    x: u8,
}

fn main() {}
