use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 4)]
#[changed(in = 2, added(x = 1))]
#[changed(in = 4, added(y = 1))]
struct E {
    x: u8,
    y: u8,
}

fn main() {}
