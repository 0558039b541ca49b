use outbox_runtime::{BoxError, EventContext, prelude::*};

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 3)]
#[changed(in = 2, added(first, last), removed(name: String), with = split)]
#[changed(in = 3, add(age), with = same)]
struct E {
    first: String,
    last: String,
    age: u8,
}

/// Must not cause another error: the older versions are still generated.
fn split(old: EV1, _: &EventContext) -> Result<EV2, BoxError> {
    let (first, last) = old.name.split_once(' ').ok_or("no space in the name")?;
    Ok(EV2 { first: first.into(), last: last.into() })
}

fn same(old: EV2, _: &EventContext) -> Result<EV3, BoxError> {
    Ok(EV3 { first: old.first, last: old.last, age: 0 })
}

fn main() {}
