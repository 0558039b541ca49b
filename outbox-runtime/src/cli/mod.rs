//! The `outbox` command line. Requires the `cli` feature.
//!
//! The standalone binary works with any database that has the tables. When [embedded](Cli) in your application, the
//! commands can also validate replacement payloads and show the fields that are not redacted without `--schemas`, and
//! relay or replay to your own publishers.
//!
//! ```no_run
//! use outbox_runtime::{clap::Parser as _, cli};
//!
//! #[tokio::main]
//! async fn main() -> std::process::ExitCode {
//!     cli::run(cli::Cli::parse()).await
//! }
//! ```

// These modules use only the crate's public API, so that other front ends can offer the same operations.
mod args;
mod asyncapi;
mod broker;
mod cleanup;
#[cfg(feature = "dashboard")]
mod dashboard;
mod debezium;
mod doctor;
mod error;
mod events;
mod locked_schema;
mod migrate;
mod monitoring;
mod names;
mod output;
mod producer;
mod prompt;
mod quarantine;
mod relay;
mod replay;
mod run;
mod saga;
#[cfg(feature = "testing")]
mod schema;
mod status;
mod top;

pub use args::Cli;
pub use run::{run, run_to};
