//! Tests the SNS and SQS adapter against `emulator.py`. Run them with `tests/run aws`.
//!
//! If `OUTBOX_TEST_AWS` is set, the tests that do not depend on the emulator use a real account.
#![allow(
    missing_docs,
    missing_debug_implementations,
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::large_futures,
    clippy::print_stdout,
    clippy::similar_names,
    unreachable_pub,
    reason = "tests fail by panicking, and some print their results"
)]

mod account;
mod database;
#[allow(dead_code, reason = "the tests use only some fields")]
#[path = "../../../examples/quickstart/src/input.rs"]
mod input;

mod conformance;
mod killed;
mod pipeline;
mod publisher;
mod source;
mod subscriptions;

use std::time::Duration;

use tokio::time::{sleep, timeout};

/// The name of the consumer in tests that have only one.
const GROUP: &str = "billing";

/// Polls `condition` until it holds.
async fn until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polling = async {
        while !condition().await {
            sleep(Duration::from_millis(100)).await;
        }
    };
    let result = timeout(Duration::from_mins(3), polling).await;
    assert!(result.is_ok(), "timed out waiting until {description}");
}
