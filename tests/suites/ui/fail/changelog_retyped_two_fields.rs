use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, retyped(x: u8, y: u8))]
struct E {
    x: u16,
    y: u16,
}

fn main() {}
