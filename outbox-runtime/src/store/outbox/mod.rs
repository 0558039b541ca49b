//! The producer's tables.
//!
//! On PostgreSQL 15, a new row with one event writes about 1,480 bytes of WAL. The log's age index takes 74 of them,
//! but event IDs come from the producers' clocks and cannot replace it. The queue's primary key takes 72, and tells
//! retention, holds and predecessor checks whether an event is pending. The second copy of the aggregate's type and ID
//! takes 43, and Debezium maps both copies to headers. The index for feed writers takes about 65. Without it, the age
//! index and the sequence's check, saves were only 3% faster.

pub(crate) mod append;
pub(crate) mod completion;
pub(crate) mod cursors;
pub(crate) mod debezium;
pub(crate) mod details;
pub(crate) mod erasure;
pub(crate) mod fanout;
pub(crate) mod feed;
pub(crate) mod feed_writer;
pub(crate) mod firing;
pub(crate) mod history;
#[cfg(feature = "relay")]
pub(crate) mod holds;
pub(crate) mod idempotency;
pub(crate) mod lanes;
pub(crate) mod local_types;
pub(crate) mod log;
pub(crate) mod names;
pub(crate) mod owner;
pub(crate) mod payloads;
pub(crate) mod pending;
pub(crate) mod producer;
pub(crate) mod recurring;
pub(crate) mod repair;
#[cfg(feature = "relay")]
pub(crate) mod replays;
pub(crate) mod route;
pub(crate) mod search;
pub(crate) mod segments;
pub(crate) mod subscriptions;
pub(crate) mod timers;
