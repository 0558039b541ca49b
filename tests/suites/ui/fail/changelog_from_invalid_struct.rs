use outbox_runtime::prelude::*;

/// Each error is reported on the invalid struct only, and not again where `from` refers to it.
#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(version = 1, retired)]
struct AV1 {
    x: u32,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "a.b", version = 2)]
#[changed(in = 2, from = AV1, with = convert_a)]
struct A {
    x: u32,
}

fn convert_a(old: AV1, _: &outbox_runtime::EventContext) -> Result<A, outbox_runtime::BoxError> {
    Ok(A { x: old.x })
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "b.c", retired)]
struct BV2 {
    x: u32,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "b.c", version = 3)]
#[changed(in = 3, from = BV2, with = convert_b)]
struct B {
    x: u32,
}

fn convert_b(old: BV2, _: &outbox_runtime::EventContext) -> Result<B, outbox_runtime::BoxError> {
    Ok(B { x: old.x })
}

fn main() {}
