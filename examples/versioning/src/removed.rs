//! Removing a field. The attribute records its type, which is needed to decode old payloads.

use outbox_runtime::prelude::*;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "basket.filled", version = 2)]
#[changed(in = 2, removed(coupon: Option<String>))]
pub struct BasketFilled {
    pub pieces: u32,
}

#[derive(Debug, PartialEq, Eq, EventSet)]
pub enum BasketEvent {
    Filled(BasketFilled),
}
