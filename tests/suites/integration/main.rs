//! Integration tests.
//!
//! Plain `cargo test` runs those that need only SQLite. The others are marked `#[ignore]` or sit behind the `brokers`
//! feature, and `tests/run` runs them.
#![cfg_attr(
    not(feature = "brokers"),
    allow(dead_code, unused_imports, reason = "some helpers only serve broker tests")
)]
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::needless_pass_by_value,
    clippy::option_option,
    clippy::similar_names,
    clippy::struct_field_names,
    clippy::too_many_lines,
    clippy::type_complexity,
    clippy::items_after_statements,
    clippy::needless_for_each,
    unreachable_pub,
    reason = "tests fail by panicking and are easier to read as one linear function"
)]

#[macro_use]
extern crate outbox_test_macros;

mod fixtures;
mod support;

mod admin;
mod aggregate;
#[cfg(feature = "brokers")]
mod brokers;
mod bus;
mod cli;
mod consumer;
#[cfg(feature = "brokers")]
mod crash;
mod dashboard;
mod drill;
mod end_to_end;
mod event;
mod notify;
mod projection;
mod recipes;
mod recurring;
mod relay;
mod released;
mod replay;
mod repo;
mod retention;
mod saga;
mod schema;
mod store;
mod telemetry;
mod testing;
mod timers;
