//! The three services of a checkout. They communicate only through events, so each can have its own database.
//!
//! Suggested reading order: [`shop`] (the saga), [`warehouse`] and [`payments`] (its participants), then `main.rs`.
#![allow(missing_docs, reason = "most items are events and entities whose names describe them")]
#![allow(clippy::missing_errors_doc, reason = "every error comes from the database")]

pub mod events;
pub mod payments;
pub mod shop;
pub mod warehouse;

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, EntityTrait, Schema};

async fn create_table(db: &DatabaseConnection, entity: impl EntityTrait) -> Result<(), DbErr> {
    db.execute(&Schema::new(db.get_database_backend()).create_table_from_entity(entity)).await.map(drop)
}
