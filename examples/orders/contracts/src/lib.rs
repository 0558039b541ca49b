//! The events that form the contract between the services.
//!
//! This crate enables no database feature of `outbox-runtime`, so it does not depend on SeaORM, sqlx or tokio.

use outbox_runtime::prelude::*;
use uuid::Uuid;

/// Item names and their prices in cents.
pub const ITEMS: [(&str, i64); 3] = [("coffee", 900), ("sugar", 120), ("tea", 450)];

/// A customer placed an order.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 3)]
// Both changes are `compatible`, so the billing service can keep reading version 1.
#[changed(in = 2, added(note = None), compatible)]
#[changed(in = 3, added(express = false), compatible)]
pub struct OrderPlaced {
    /// The order ID.
    pub order: Uuid,
    /// The item name.
    pub item: String,
    /// The quantity.
    pub pieces: i32,
    /// The total price.
    pub cents: i64,
    /// Delivery instructions.
    pub note: Option<String>,
    /// Whether the customer chose express delivery.
    pub express: bool,
}

/// Stock was reserved for an order.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "stock.reserved", version = 1)]
pub struct StockReserved {
    /// The order ID.
    pub order: Uuid,
}

/// An order was billed.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bill.written", version = 1)]
pub struct BillWritten {
    /// The order ID.
    pub order: Uuid,
    /// The bill number.
    pub bill: i64,
}

#[cfg(test)]
mod tests {
    /// Also verifies the `compatible` claims.
    #[test]
    fn schemas_are_locked() {
        outbox_runtime::assert_schemas_locked!();
    }
}
