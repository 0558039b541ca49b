use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, added(width = 0))]
struct E {
    x: u8,
    #[serde(flatten)]
    base: Base,
}

#[derive(Serialize, Deserialize, JsonSchema)]
struct Base {
    length: u32,
    width: u32,
}

fn main() {}
