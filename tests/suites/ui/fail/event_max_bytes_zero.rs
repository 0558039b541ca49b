use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 1, max_bytes = 0)]
struct E {
    x: u32,
}

fn main() {}
