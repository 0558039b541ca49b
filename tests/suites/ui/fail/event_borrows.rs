use std::borrow::Cow;

use outbox_runtime::prelude::*;

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 2)]
#[changed(in = 2, removed(channel: &'static str))]
struct OrderPlaced {
    currency: &'static str,
    coupon: Option<&'static str>,
    /// Never deserialized, so it may be borrowed.
    #[serde(skip)]
    source: &'static str,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.paid", version = 1)]
struct OrderPaid<'a> {
    by: &'a str,
}

#[derive(Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.sent", version = 1)]
struct OrderSent<'a> {
    to: Cow<'a, str>,
}

fn main() {}
