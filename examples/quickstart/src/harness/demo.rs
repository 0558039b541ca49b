//! Shows how an event is stored and how an old payload is upcast.
#![allow(clippy::print_stdout, reason = "the example prints its results")]

use anyhow::{Context as _, Result};
use outbox_runtime::prelude::*;
use sea_orm::DatabaseConnection;
use serde_json::json;

use crate::domain::customer::{Customer, CustomerEvent, PurchaseMade};

/// Prints the latest event of customer 1. It comes from the log, so an earlier run may have stored it.
pub async fn print_stored_event(db: &DatabaseConnection) -> Result<()> {
    let mut page = Customer::history(db, 1, None, 1).await?;
    let entry = page.entries.pop().context("the log has no events for customer 1")?;
    let context = entry.context;
    let CustomerEvent::PurchaseMade(event) = entry.event?;
    println!("event ID:  {}", context.event_id);
    println!("type:      {}, version {}", PurchaseMade::TYPE, PurchaseMade::VERSION);
    println!("aggregate: {} {}, sequence {}", context.aggregate_type, context.aggregate_id, entry.sequence);
    println!("payload:   {}", serde_json::to_string(&event)?);
    Ok(())
}

/// A sample event whose schema has changed. The derive macro generates the upcaster from `#[changed]`.
///
/// See `examples/versioning` for other kinds of change.
#[derive(Clone, Debug, Serialize, Deserialize, JsonSchema, DomainEvent)]
#[event(type = "purchase.refunded", version = 2)]
#[changed(in = 2, renamed(amount => cents), added(currency = String::from("USD")))]
pub struct PurchaseRefunded {
    pub customer: i32,
    pub cents: i64,
    pub currency: String,
}

/// Decodes a version 1 payload into the current struct and prints both.
pub fn print_upcast() -> Result<()> {
    let old = Envelope::new(PurchaseRefunded::TYPE, 1, json!({ "amount": 2_648, "customer": 1 }));
    let current = PurchaseRefunded::load(&old)?;
    println!("version {}: {}", old.schema_version, old.payload);
    println!("changes:   renamed `amount` to `cents`, added `currency`");
    println!("version {}: {current:?}", PurchaseRefunded::VERSION);
    Ok(())
}
