//! Three services that communicate through events and recover from being killed at any point.
//!
//! ```text
//!  POST /orders ─► ordering ── order.placed ─┬─► inventory ── stock.reserved ─┐
//!  GET /orders/id     ▲                      └─► billing ──── bill.written ───┤
//!                     └───────────────────────────────────────────────────────┘
//! ```
//!
//! Each order reserves stock and is billed exactly once, even if the client retries its request.
//!
//! ```text
//! examples/orders/run          # start the services, place 20 orders and print their final state
//! examples/orders/run 1000     # run long enough to `kill -9` a service
//! ```
//!
//! Requires PostgreSQL (`DATABASE_URL`) and NATS with JetStream (`NATS_URL`). Each service has its own database schema,
//! relay and consumer.
//!
//! Suggested reading order: `events` (the contract), `ordering` (an idempotent HTTP API), `billing`, `inventory` and
//! `service` (shared setup).
#![allow(unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

mod billing;
mod events;
mod inventory;
mod ordering;
mod service;

use outbox_runtime::BoxError;
use tracing_subscriber::filter::LevelFilter;

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    match std::env::args().nth(1).as_deref() {
        Some("ordering") => ordering::run().await,
        Some("inventory") => inventory::run().await,
        Some("billing") => billing::run().await,
        _ => Err("usage: orders <ordering|inventory|billing>".into()),
    }
}
