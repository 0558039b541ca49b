use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 3)]
#[changed(in = 2, added(x = 1))]
#[changed(in = 3, json = convert)]
struct E {
    x: u16,
}

fn convert(
    old: serde_json::Value,
    _: &outbox_runtime::EventContext,
) -> Result<serde_json::Value, outbox_runtime::BoxError> {
    Ok(old)
}

fn main() {}
