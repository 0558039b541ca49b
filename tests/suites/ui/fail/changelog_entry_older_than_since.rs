use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2, since = 2)]
#[changed(in = 2, added(x = 0))]
struct E {
    x: u32,
}

fn main() {}
