use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 1)]
struct Theirs {}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, from = Theirs, with = convert)]
struct Ours {}

fn convert(_: Theirs, _: &EventContext) -> Result<Ours, BoxError> {
    Ok(Ours {})
}

fn main() {}
