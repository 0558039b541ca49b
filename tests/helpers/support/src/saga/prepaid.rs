//! A checkout that waits for the customer's payment instead of charging a card.

use checkout::{
    events::{
        CheckoutCompleted, Declined, OutOfStock, PurchasePlaced, Refund, Refunded, ReleaseStock, ReserveStock, Ship,
        Shipped, StockReleased, StockReserved, Undeliverable,
    },
    shop::Checkout,
};
use outbox_runtime::{
    prelude::*,
    saga::{Saga, SagaBuilder, UnusedReason},
};

use crate::saga::HOUR;

pub type Builder = SagaBuilder<Checkout, i32>;

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "prepaid.paid", version = 2, redact(payer))]
#[changed(in = 2, renamed(reference => receipt))]
pub struct Paid {
    pub order: i32,
    pub receipt: String,
    pub payer: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "prepaid.refund_due", version = 1)]
pub struct RefundDue {
    pub receipt: String,
    pub reason: UnusedReason,
}

pub fn paid(order: i32, receipt: &str) -> Paid {
    Paid { order, receipt: receipt.into(), payer: "Ada Lovelace".into() }
}

pub fn refund_due(event: Paid, reason: UnusedReason) -> RefundDue {
    RefundDue { receipt: event.receipt, reason }
}

pub fn start() -> Builder {
    Saga::builder("checkout").starts_on(|event: PurchasePlaced| (event.order, event.into()))
}

pub fn reserve(builder: Builder) -> Builder {
    builder
        .step("reserve", 100 * HOUR, |state| ReserveStock { order: state.order, discs: 1 })
        .done_on(|event: &StockReserved| event.order)
        .failed_on(|event: &OutOfStock| event.order)
        .compensate(HOUR, |state| ReleaseStock { order: state.order })
        .compensation_done_on(|event: &StockReleased| event.order)
}

pub fn pay(builder: Builder, name: &'static str) -> Builder {
    builder
        .wait_for_with(
            name,
            HOUR,
            |event: &Paid| event.order,
            |state, event| state.receipt = Some(event.receipt.clone()),
        )
        .failed_on(|event: &Declined| event.order)
        .compensate(HOUR, |state| Refund { order: state.order })
        .compensation_done_on(|event: &Refunded| event.order)
        .on_unused(refund_due)
        .ignore_unused::<Declined>()
}

/// Adds the last step and builds the saga.
pub fn ship(builder: Builder) -> Saga {
    builder
        .step("ship", HOUR, |state| Ship { order: state.order })
        .done_on(|event: &Shipped| event.order)
        .failed_on(|event: &Undeliverable| event.order)
        .irreversible()
        .on_completed(|state| CheckoutCompleted { order: state.order, receipt: state.receipt.clone() })
        .build()
        .unwrap()
}

/// Returns a saga with the steps `reserve`, `pay` and `ship`.
pub fn saga() -> Saga {
    ship(pay(reserve(start()), "pay"))
}
