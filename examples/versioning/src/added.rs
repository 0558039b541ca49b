//! Adding a field. Old payloads get the default value.

use outbox_runtime::prelude::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Currency {
    Inr,
    Eur,
}

/// An order was placed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 2)]
#[changed(in = 2, added(currency = Currency::Inr))]
pub struct OrderPlaced {
    pub order_id: u64,
    pub amount: i64,
    pub currency: Currency,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.shipped", version = 1)]
pub struct OrderShipped {
    pub carrier: String,
    pub tracking_code: Option<String>,
}

/// The events that a consumer handles. Each event is versioned separately; the enum has no version.
#[derive(Debug, PartialEq, Eq, EventSet)]
pub enum OrderEvent {
    Placed(OrderPlaced),
    Shipped(OrderShipped),
}
