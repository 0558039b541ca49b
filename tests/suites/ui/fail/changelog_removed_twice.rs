use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, renamed(net => total), removed(net: u8, tax: u8, tax: u16, total: u8))]
struct E {
    total: u8,
}

fn main() {}
