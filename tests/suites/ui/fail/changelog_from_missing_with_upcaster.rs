use outbox_runtime::{BoxError, EventContext, prelude::*};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 1, retired)]
struct EV1 {
    x: u32,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, with = convert)]
struct E {
    x: u32,
}

fn convert(old: EV1, _: &EventContext) -> Result<E, BoxError> {
    Ok(E { x: old.x })
}

fn main() {}
