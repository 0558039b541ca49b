//! The producer's tables.

pub(crate) mod append;
pub(crate) mod completion;
pub(crate) mod cursors;
pub(crate) mod debezium;
pub(crate) mod erasure;
pub(crate) mod feed;
pub(crate) mod firing;
pub(crate) mod history;
pub(crate) mod holds;
pub(crate) mod idempotency;
pub(crate) mod lanes;
pub(crate) mod log;
pub(crate) mod mover;
pub(crate) mod names;
pub(crate) mod owner;
pub(crate) mod payloads;
pub(crate) mod pending;
pub(crate) mod producer;
pub(crate) mod repair;
pub(crate) mod replays;
#[cfg(feature = "cdc")]
pub(crate) mod replication;
pub(crate) mod subscriptions;
pub(crate) mod timers;
