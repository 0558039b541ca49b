use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 3)]
#[changed(in = 2, retyped(cache: i64))]
#[changed(in = 3, removed(cache: i64))]
struct E {
    x: u8,
    #[serde(skip)]
    cache: i64,
}

fn main() {}
