//! Databases, servers, proxies and fixtures that several areas of the integration tests use.
//!
//! Every area waits for this crate to compile, so code that only one area uses belongs in that area.
//!
//! An `async fn` is compiled again in each crate that awaits it. Large functions that many areas call therefore return
//! a boxed future.
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::missing_errors_doc,
    clippy::missing_panics_doc,
    clippy::new_without_default,
    clippy::panic,
    clippy::similar_names,
    clippy::type_complexity,
    clippy::unwrap_used,
    reason = "only tests use this crate, and they fail by panicking"
)]

pub mod cancellation;
pub mod child;
pub mod cli;
pub mod consumer;
pub mod cost;
pub mod database;
pub mod database_server;
pub mod database_slots;
pub mod database_transport;
pub mod error;
pub mod fixtures;
pub mod gateway;
pub mod load;
pub mod log;
pub mod metrics;
pub mod network;
pub mod notify;
pub mod pooler;
pub mod projection;
pub mod proxy;
pub mod publisher;
pub mod relay;
pub mod released;
pub mod retention;
pub mod saga;
pub mod signal;
pub mod test_service;
pub mod verify;
pub mod wait;

pub use cancellation::drop_after;
pub use consumer::ConsumerBuilderExt;
pub use database::{Kind, TestDb, adapt_casts, mysql_series};
pub use error::Failed;
use futures_util::future::LocalBoxFuture;
pub use log::begin_writing;
use outbox_runtime::admin::repair::{Change, Replacement};

/// Runs a test on a runtime with two worker threads.
pub fn block_on(test: LocalBoxFuture<'_, ()>) {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap().block_on(test);
}

/// Runs a test on a migrated database.
pub fn with_database(kind: Kind, test: fn(TestDb) -> LocalBoxFuture<'static, ()>) {
    block_on(Box::pin(async move { test(TestDb::new(kind).await).await }));
}

/// The audit entry of retries whose actor and reason do not matter to the test.
pub const RETRY: outbox_runtime::admin::repair::Audit<'static> =
    outbox_runtime::admin::repair::Audit::new("ada", "try again");

/// Returns the repair that replaces a payload with `event`.
pub fn replace(event: &impl outbox_runtime::DomainEvent) -> Change {
    Change::Replace(Replacement::from_event(event).unwrap())
}

/// Returns the repair that replaces a payload with valid JSON.
pub fn replace_json(event_type: &str, version: u16, payload: &serde_json::Value) -> Change {
    Change::Replace(Replacement::from_json(event_type, version, payload).unwrap())
}
