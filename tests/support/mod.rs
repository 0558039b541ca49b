//! What every test stands on: a fresh database, publishers that record, a proxy that listens in.

pub mod crank;
pub mod database;
pub mod failed;
pub mod gateway;
#[cfg(feature = "brokers")]
pub mod link;
pub mod log;
pub mod pooler;
pub mod proxy;
pub mod publisher;
#[cfg(feature = "brokers")]
pub mod server;
pub mod servers;
pub mod signal;

pub use crank::drop_after;
pub(crate) use database::each_database;
pub use database::{Kind, TestDb, in_words_of, mysql_series};
pub use failed::Failed;
pub use log::begin_writing;

/// Runs a test on a runtime with two worker threads.
pub fn block_on(test: futures_util::future::LocalBoxFuture<'_, ()>) {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap().block_on(test);
}
