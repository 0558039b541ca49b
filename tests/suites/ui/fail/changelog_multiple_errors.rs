use outbox_runtime::{EventSet, Envelope, prelude::*};

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 6)]
#[changed(in = 2, added(x))]
#[changed(in = 3, removed(y: u8))]
#[changed(in = 4, renamed(a => zz))]
#[changed(in = 5, retyped(w: u8, by = double))]
struct E {
    x: u8,
    y: u8,
    w: u16,
}

/// Using the event must not cause another error.
#[derive(Debug, EventSet)]
enum Set {
    E(E),
}

fn read(raw: &Envelope) -> usize {
    Set::decode(raw).map_or(0, |events| events.len())
}

fn main() {}
