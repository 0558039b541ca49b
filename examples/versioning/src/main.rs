//! Decodes payloads of old and current versions and prints the resulting events.
//!
//! Run with `cargo run -p versioning`.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use std::fmt::Debug;

use outbox_runtime::{EventSet, event::DecodeError};
use serde_json::{Value, json};
use versioning::{
    added::OrderEvent, custom::DeskEvent, decode, nested::DeliveryEvent, removed::BasketEvent, renamed::PaymentEvent,
    retyped::InvoiceEvent, split::CustomerEvent,
};

fn main() -> Result<(), DecodeError> {
    show::<OrderEvent>(
        "added field",
        "order.placed",
        &[
            (1, json!({ "order_id": 7, "amount": 4_200 })),
            (2, json!({ "order_id": 8, "amount": 4_200, "currency": "Eur" })),
        ],
    )?;
    show::<PaymentEvent>(
        "renamed field",
        "payment.received",
        &[(1, json!({ "order_id": 7, "amount": 4_200 })), (2, json!({ "order_id": 7, "total": 4_200 }))],
    )?;
    show::<BasketEvent>("removed field", "basket.filled", &[(1, json!({ "pieces": 3, "coupon": "SPRING" }))])?;
    show::<InvoiceEvent>(
        "changed field types",
        "invoice.paid",
        &[(1, json!({ "total": 4_200, "days": 14 })), (3, json!({ "total": { "minor": 4_200 }, "days": 14 }))],
    )?;
    show::<DeliveryEvent>(
        "nested changes",
        "delivery.booked",
        &[
            (1, json!({ "items": [{ "name": "tea", "qty": 2 }], "speed": "Fast", "address": "Pune" })),
            (3, json!({ "items": [{ "name": "tea", "quantity": 2, "sku": "T1" }], "speed": "Fast", "address": "Goa" })),
        ],
    )?;
    show::<CustomerEvent>(
        "split event",
        "customer.details_changed",
        &[(1, json!({ "name": "Ada" })), (2, json!({ "name": "Ada", "address": "London" }))],
    )?;
    show::<DeskEvent>("custom upcaster", "guest.registered", &[(1, json!({ "name": "Ada Lovelace" }))])?;
    show::<DeskEvent>(
        "explicit struct for an old version",
        "receipt.sent",
        &[
            (1, json!({ "lines": "tea;scones" })),
            (3, json!({ "rows": ["tea"], "vat": 20 })),
            (4, json!({ "lines": ["tea"], "vat": 20 })),
        ],
    )
}

fn show<E: EventSet + Debug>(title: &str, event_type: &str, stored: &[(u16, Value)]) -> Result<(), DecodeError> {
    println!("{title}: {event_type}");
    for (version, payload) in stored {
        println!("  version {version}  {payload}");
        for event in decode::<E>(event_type, *version, payload)? {
            println!("    decoded  {event:?}");
        }
    }
    Ok(())
}
