//! Replays and consumer rebuilds.

pub mod gaps;
pub mod history;
pub mod publisher;
pub mod rebuild;
pub mod rebuild_failures;
pub mod rebuild_live;
pub mod rebuild_logs;
pub mod redelivery;
pub mod renamed_aggregates;
