//! The `outbox` command line.
//!
//! The standalone binary works with any database that has the tables. When [embedded](Cli) in your application, the
//! commands can also validate replacement payloads and show the fields that are not redacted without `--schemas`, and
//! relay or replay to your own publishers.
//!
//! ```no_run
//! #[tokio::main]
//! async fn main() -> std::process::ExitCode {
//!     outbox_cli::run(outbox_cli::parse()).await
//! }
//! ```
//!
//! # Feature flags
//!
//! | Feature | Enables |
//! | --- | --- |
//! | `postgres`, `mysql`, `sqlite` | That database. At least one is required |
//! | `kafka`, `kafka-tls`, `nats`, `rabbitmq`, `redis`, `redis-tls`, `http` | That broker's URLs in `--to` |
//! | `aws` | The ARNs of SNS topics and SQS queues in `--to` |
//! | `dashboard` | The `dashboard` command |
//! | `schema-lock` | `schema check`, `add`, `show` and `diff` |

#[cfg(not(any(feature = "sqlite", feature = "postgres", feature = "mysql")))]
compile_error!("outbox-cli requires a database; enable its `sqlite`, `postgres` or `mysql` feature");

mod args;
mod asyncapi;
mod broker;
mod cleanup;
mod consumers;
mod copy;
#[cfg(feature = "dashboard")]
mod dashboard;
mod databases;
mod debezium;
mod doctor;
mod erase;
mod error;
mod events;
mod jobs;
mod local_types;
mod locked_schema;
mod migrate;
mod monitoring;
mod names;
mod options;
mod output;
mod owner;
mod parked;
mod producer;
mod prompt;
mod relay;
mod replay;
mod retire;
mod run;
mod saga;
#[cfg(feature = "schema-lock")]
mod schema;
mod status;
mod subscriptions;
mod timers;
mod titles;
mod top;
mod verify;

pub use args::Cli;
pub use clap;
pub use run::{parse, run, run_to};
