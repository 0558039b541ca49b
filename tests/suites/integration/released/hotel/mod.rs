//! An application that one release leaves unfinished, and that a later one continues.
//!
//! `tests/scripts/write-fixtures` compiles this module with the library of a release, and dumps the database after the
//! first run. The module therefore uses nothing else from the tests. Adapt it to changes of the API, but keep its
//! events and behaviour, because the dumps cannot change.
//!
//! The broker, the payment gateway and the search engine store their state in the database too. Every entry names the
//! run that wrote it, so the tables show whether the second run has lost or repeated any work.

pub mod events;
pub mod first_run;
mod outside;
pub mod service;
mod sql;

use std::fmt;

use anyhow::Result;
use events::{Booked, Booking};
use outbox_runtime::{aggregate::IdempotencyKey, prelude::*, transact_once};
use sea_orm::DatabaseConnection;

/// The module that contains the application's events and aggregates.
pub const MODULE: &str = module_path!();
pub const TENANT: &str = "acme";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Run {
    /// Certain handlers and calls fail, and leave their work unfinished.
    First,
    Second,
}

impl fmt::Display for Run {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(if *self == Self::First { "old" } else { "new" })
    }
}

/// Handles a request with an idempotency key, and returns its response.
pub async fn book_once(db: &DatabaseConnection, run: Run, id: i64, cents: i64) -> Result<String> {
    let key = IdempotencyKey::new(format!("request-{id}"), cents.to_string());
    transact_once(db, key, async move |tx: &Tx| {
        Booking::append(tx, id, Booked { cents }).await?;
        Ok(format!("{run} booking {id}"))
    })
    .await
}
