//! Two edits that keep every schema as it is, and that the lock files in `schemas/` reject all the same.
//!
//! Run `cargo test -p versioning --test mistakes -- --nocapture` to see the messages.
#![allow(missing_docs, clippy::print_stdout, clippy::unwrap_used, reason = "example code")]

use outbox_runtime::{prelude::*, schema::SchemaLock};

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub enum Currency {
    Inr,
    Eur,
}

/// `src/added.rs` gives old orders the currency `Inr`.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "order.placed", version = 2)]
#[changed(in = 2, added(currency = Currency::Eur))]
pub struct OrderPlaced {
    pub order_id: u64,
    pub amount: i64,
    pub currency: Currency,
}

/// The JSON names are those of `src/custom.rs`, but on the wrong fields.
#[derive(Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "guest.registered", version = 2)]
#[changed(in = 2, added(first = String::new(), last = String::new()), removed(name: String))]
pub struct GuestRegistered {
    #[serde(rename = "last")]
    pub first: String,
    #[serde(rename = "first")]
    pub last: String,
}

#[test]
fn changed_values_are_rejected() {
    let lock = SchemaLock::new(concat!(env!("CARGO_MANIFEST_DIR"), "/schemas"));
    let mut problems = lock.check().unwrap_err().problems;
    // This file does not declare the other events.
    problems.retain(|problem| !problem.contains("is no longer declared"));
    for problem in &problems {
        println!("{problem}\n");
    }
    assert_eq!(problems.len(), 2);
    assert!(problems.iter().all(|problem| problem.contains(" differently")));
}
