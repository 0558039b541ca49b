//! Replays to a publisher.

pub mod gaps;
pub mod publisher;
pub mod redelivery;
pub mod renamed_aggregates;
