use outbox_runtime::{BoxError, EventContext, prelude::*};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 3)]
#[changed(in = 2, added(first, last), removed(name: String), with = split)]
#[changed(in = 3)]
struct E {
    first: String,
    last: String,
}

/// Must not cause another error: the entry for version 2 implies that older versions are generated.
fn split(old: EV1, _: &EventContext) -> Result<EV2, BoxError> {
    let (first, last) = old.name.split_once(' ').ok_or("no space in the name")?;
    Ok(EV2 { first: first.into(), last: last.into() })
}

fn main() {}
