use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2, since = 3)]
struct E {
    x: u32,
}

fn main() {}
