use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, removed(y: u8), with = convert)]
struct E {
    x: u32,
}

fn convert(old: EV1) -> E {
    E { x: old.x }
}

fn main() {}
