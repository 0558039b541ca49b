//! The events that form the contract between the services.
//!
//! This crate enables no database feature of `outbox-runtime`, so it does not depend on SeaORM, sqlx or tokio.

use outbox_runtime::prelude::*;
use uuid::Uuid;

/// Item names and their prices in cents.
pub const ITEMS: [(&str, i64); 3] = [("coffee", 900), ("sugar", 120), ("tea", 450)];

/// One item of an order.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema)]
pub struct Line {
    /// The item name.
    pub item: String,
    /// The quantity.
    pub pieces: i32,
    /// The price of all pieces.
    pub cents: i64,
}

/// A buyer placed an order.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 3)]
// Both changes are `compatible`, so the billing service can keep reading version 1.
#[changed(in = 2, added(note = None), compatible)]
#[changed(in = 3, added(express = false), compatible)]
pub struct OrderPlaced {
    /// The order ID.
    pub order: Uuid,
    /// The buyer ID.
    pub buyer: i64,
    /// The ordered items. Each item occurs once.
    pub lines: Vec<Line>,
    /// The total price.
    pub cents: i64,
    /// Delivery instructions.
    pub note: Option<String>,
    /// Whether the buyer chose express delivery.
    pub express: bool,
}

/// An order was paid.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.paid", version = 1)]
pub struct OrderPaid {
    /// The order ID.
    pub order: Uuid,
    /// The ordered items. Each item occurs once.
    pub lines: Vec<Line>,
}

/// An order was cancelled because it was not paid in time.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.cancelled", version = 1)]
pub struct OrderCancelled {
    /// The order ID.
    pub order: Uuid,
    /// The ordered items. Each item occurs once.
    pub lines: Vec<Line>,
}

/// Stock was reserved for one line of an order.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "stock.reserved", version = 1)]
pub struct StockReserved {
    /// The order ID.
    pub order: Uuid,
    /// The item name.
    pub item: String,
}

/// The stock of one line of a cancelled order is available again.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "stock.released", version = 1)]
pub struct StockReleased {
    /// The order ID.
    pub order: Uuid,
    /// The item name.
    pub item: String,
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

/// The bill of a cancelled order was voided.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "bill.voided", version = 1)]
pub struct BillVoided {
    /// The order ID.
    pub order: Uuid,
}

#[cfg(test)]
mod tests {
    /// Also verifies the `compatible` claims.
    #[test]
    fn schemas_are_locked() {
        outbox_runtime::assert_schemas_locked!();
    }
}
