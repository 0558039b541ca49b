//! The orchestrator. It accepts purchases and runs the saga.

use std::time::Duration;

use outbox_runtime::{
    prelude::*,
    saga::{Saga, SagaBuilder},
};
use sea_orm::{DatabaseConnection, DbErr};

use crate::events::{
    Charge, Charged, CheckoutCancelled, CheckoutCompleted, Declined, OutOfStock, PurchasePlaced, Refund, RefundFailed,
    Refunded, ReleaseStock, ReserveStock, Ship, Shipped, StockReleased, StockReserved, Undeliverable,
};

#[aggregate(name = "purchase", key = i32, events(PurchasePlaced))]
pub struct Purchase;

/// The saga's state. It is versioned like an event, but never published.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "checkout.state", version = 1, redact(receipt))]
pub struct Checkout {
    pub order: i32,
    pub discs: i32,
    pub cents: i64,
    pub receipt: Option<String>,
}

impl From<PurchasePlaced> for Checkout {
    fn from(PurchasePlaced { order, discs, cents }: PurchasePlaced) -> Self {
        Self { order, discs, cents, receipt: None }
    }
}

/// Defines the saga. Each command waits up to `timeout` for its reply.
pub fn checkout(timeout: Duration) -> SagaBuilder<Checkout, i32> {
    Saga::builder("checkout")
        .starts_on(|event: PurchasePlaced| (event.order, Checkout::from(event)))
        // Reserve the stock.
        .step("reserve", timeout, |state| ReserveStock { order: state.order, discs: state.discs })
        .done_on(|event: &StockReserved| event.order)
        .failed_on(|event: &OutOfStock| event.order)
        .compensate(timeout, |state| ReleaseStock { order: state.order })
        .compensation_done_on(|event: &StockReleased| event.order)
        // Charge the card.
        .step("charge", timeout, |state| Charge { order: state.order, cents: state.cents })
        .done_with(|event: &Charged| event.order, |state, event| state.receipt = Some(event.receipt.clone()))
        .failed_on(|event: &Declined| event.order)
        .compensate(timeout, |state| Refund { order: state.order })
        .compensation_done_on(|event: &Refunded| event.order)
        .compensation_failed_on(|event: &RefundFailed| event.order)
        // Ship the parcel, which cannot be recalled.
        .step("ship", timeout, |state| Ship { order: state.order })
        .done_on(|event: &Shipped| event.order)
        .failed_on(|event: &Undeliverable| event.order)
        .irreversible()
        .on_completed(|state| CheckoutCompleted { order: state.order, receipt: state.receipt.clone() })
        .on_compensated(|state, cause| CheckoutCancelled { order: state.order, reason: cause.to_string() })
}

/// Records a purchase, which starts a saga.
pub async fn place(db: &DatabaseConnection, order: i32, discs: i32, cents: i64) -> Result<(), DbErr> {
    transact(db, async move |tx: &Tx| {
        Purchase::append(tx, order, PurchasePlaced { order, discs, cents }).await?;
        Ok(())
    })
    .await
}
