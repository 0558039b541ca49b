//! Shared test infrastructure: databases, servers, proxies and publishers.

#[cfg(feature = "brokers")]
pub mod broker_server;
pub mod cancellation;
pub mod consumer;
pub mod cost;
pub mod database;
pub mod database_server;
pub mod error;
pub mod gateway;
pub mod log;
#[cfg_attr(not(feature = "brokers"), allow(dead_code))]
pub mod network;
pub mod pooler;
pub mod proxy;
pub mod publisher;
pub mod signal;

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
