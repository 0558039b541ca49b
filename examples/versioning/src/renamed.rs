//! Renaming a field.

use outbox_runtime::prelude::*;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "payment.received", version = 2)]
#[changed(in = 2, renamed(amount => total))]
pub struct PaymentReceived {
    pub order_id: u64,
    pub total: i64,
}

#[derive(Debug, PartialEq, Eq, EventSet)]
pub enum PaymentEvent {
    Received(PaymentReceived),
}
