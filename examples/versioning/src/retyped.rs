//! Changing a field's type. Old values are converted with `From` or a custom function.

use outbox_runtime::prelude::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Money {
    pub minor: i64,
}

impl Money {
    pub fn from_minor(minor: i64) -> Self {
        Self { minor }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "invoice.paid", version = 3)]
#[changed(in = 2, retyped(total: i64, with = Money::from_minor))]
#[changed(in = 3, retyped(days: u32))]
pub struct InvoicePaid {
    pub total: Money,
    pub days: u64,
}

#[derive(Debug, PartialEq, Eq, EventSet)]
pub enum InvoiceEvent {
    Paid(InvoicePaid),
}
