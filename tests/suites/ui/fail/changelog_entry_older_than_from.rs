use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2, retired)]
#[changed(in = 2, added(x = 1))]
struct EV2 {
    x: u32,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 3)]
#[changed(in = 2, added(x = 1))]
#[changed(in = 3, from = EV2, with = convert)]
struct E {
    x: u32,
}

fn convert(old: EV2, _: &outbox_runtime::EventContext) -> Result<E, outbox_runtime::BoxError> {
    Ok(E { x: old.x })
}

fn main() {}
