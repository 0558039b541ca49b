use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, retyped(x: String, with = double))]
struct E {
    x: u32,
}

fn double(x: u32) -> u32 {
    x * 2
}

fn main() {}
