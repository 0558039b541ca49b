//! Replays to a publisher.

pub mod gaps;
pub mod missing_events;
pub mod publisher;
pub mod renamed_aggregates;
