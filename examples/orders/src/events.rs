//! The events that form the contract between the services.

use outbox_runtime::prelude::*;
use uuid::Uuid;

/// Item names and their prices in cents.
pub const ITEMS: [(&str, i64); 3] = [("coffee", 900), ("sugar", 120), ("tea", 450)];

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 1)]
pub struct OrderPlaced {
    pub order: Uuid,
    pub item: String,
    pub pieces: i32,
    pub cents: i64,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "stock.reserved", version = 1)]
pub struct StockReserved {
    pub order: Uuid,
}

#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bill.written", version = 1)]
pub struct BillWritten {
    pub order: Uuid,
    pub bill: i64,
}
