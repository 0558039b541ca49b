//! Three services that communicate through events and recover from being killed at any point.
//!
//! ```text
//!  POST /orders ─► ordering ── order.placed ─┬─► inventory ── stock.reserved ─┐
//!  GET /orders/id     ▲                      └─► billing ──── bill.written ───┤
//!                     └───────────────────────────────────────────────────────┘
//! ```
//!
//! Each order reserves stock and is billed exactly once, even if the client retries its request. Unless
//! `PUT /orders/{id}/payment` arrives in time, a timer cancels the order, which releases its stock and voids its bill.
//! A projection totals the paid orders for `GET /sales`.
//!
//! ```text
//! examples/orders/run          # start the services, place 20 orders and print their final state
//! examples/orders/run 1000     # run long enough to `kill -9` a service
//! cargo test -p orders         # test all three on SQLite, without servers
//! ```
//!
//! Requires PostgreSQL (`DATABASE_URL`) and NATS with JetStream (`NATS_URL`). Each service has its own database schema,
//! relay and consumer.
//!
//! | Crate | Role | Version of `order.placed` |
//! | --- | --- | --- |
//! | `contracts` | Defines the events and locks their schemas | 1 to 3 |
//! | This crate (`ordering`) | Produces orders through an idempotent HTTP API | 3 |
//! | `billing` | Consumes them with its own struct | 1 |
//! | `inventory` | Consumes them with the shared struct | 3 |
//!
//! The services run as separate processes, but share one executable and its setup code (`service`).
#![allow(unreachable_pub, reason = "SeaORM entities and aggregate roots are public")]

mod ordering;
mod service;

use tracing_subscriber::filter::LevelFilter;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_max_level(LevelFilter::WARN).init();
    let running = match std::env::args().nth(1).as_deref() {
        Some("ordering") => return ordering::run().await,
        Some("inventory") => {
            let db = service::database("inventory").await?;
            service::create_table(&db, orders_inventory::Entity).await?;
            orders_inventory::seed(&db).await?;
            orders_inventory::service(db).transport(service::nats().await?).start().await?
        }
        Some("billing") => {
            let db = service::database("billing").await?;
            service::create_table(&db, orders_billing::Entity).await?;
            orders_billing::service(db).transport(service::nats().await?).start().await?
        }
        _ => anyhow::bail!("usage: orders <ordering|inventory|billing>"),
    };
    running.run_until(service::shutdown_signal()).await?
}
