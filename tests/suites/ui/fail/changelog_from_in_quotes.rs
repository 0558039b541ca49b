use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 1, retired)]
struct EV1 {
    x: u32,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, from = "EV1", with = convert)]
struct E {
    x: u32,
}

/// Must not cause another error: no generated struct conflicts with the one above.
fn convert(old: EV1, _: &outbox_runtime::EventContext) -> Result<E, outbox_runtime::BoxError> {
    Ok(E { x: old.x })
}

fn main() {}
