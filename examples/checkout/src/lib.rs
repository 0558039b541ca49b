//! The three services of a checkout. They communicate only through events, so each can have its own database.
//!
//! Suggested reading order: [`shop`] (the saga), [`warehouse`] and [`payments`] (its participants), then `main.rs`.
#![allow(missing_docs, reason = "most items are events and entities whose names describe them")]
#![allow(clippy::missing_errors_doc, reason = "example code")]

pub mod events;
pub mod payments;
pub mod shop;
pub mod warehouse;

use std::time::Duration;

use outbox_runtime::{Service, ServiceBuilder};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, EntityTrait, Schema};

/// Configures all three on one database. Each command waits up to `timeout` for its reply.
///
/// With a broker, each consumer could run in a `Service` of its own, with a separate database.
pub fn service(db: DatabaseConnection, timeout: Duration) -> anyhow::Result<ServiceBuilder> {
    let saga = shop::checkout(timeout).build()?;
    Ok(Service::builder(db)
        .consumer("shop", |consumer| consumer.saga(saga))
        .consumer("warehouse", |consumer| consumer.on(warehouse::handle))
        .consumer("payments", |consumer| consumer.on(payments::handle)))
}

async fn create_table(db: &DatabaseConnection, entity: impl EntityTrait) -> Result<(), DbErr> {
    db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(entity)).await.map(drop)
}
