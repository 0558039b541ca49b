use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, retyped(total: u8), retyped(total: u16))]
struct E {
    total: u32,
}

fn main() {}
