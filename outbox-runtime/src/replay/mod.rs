//! Replays events from the log to a publisher or a consumer, with their original IDs and sequence numbers.
//!
//! - [`Replay::publish_history`] publishes events as history, for example to backfill a new topic.
//! - [`Replay::publish_redelivery`] publishes events that a broker has lost.
//! - [`Replay::redeliver`] delivers the events that a consumer has missed.
//! - [`Replay::rebuild`] clears a consumer's state and reapplies one or several logs.
//!
//! ```
//! use outbox_runtime::{
//!     replay::{Replay, ReplayError, Selection},
//!     transport::Publisher,
//! };
//!
//! async fn backfill(db: sea_orm::DatabaseConnection, topic: impl Publisher) -> Result<u64, ReplayError> {
//!     let replay = Replay::publish_history(db, Selection::of("order"), topic).rate(500);
//!     println!("starting replay {}", replay.id());
//!     Ok(replay.run().await?.sent)
//! }
//! ```
//!
//! # Guarantees
//!
//! Every selected event that was committed before the replay started and is still in the log is delivered at least
//! once, in sequence order per aggregate. Events committed later may be left to the relay.
//!
//! A replay never overtakes the relay. When it reaches a pending event, it defers the aggregate until the event has
//! been published, so a relay must be running. It does not wait for an event that is quarantined or has
//! been failing for five minutes while others succeed. [`Outcome::held`] lists the affected aggregates.
//!
//! Progress is saved after each page of up to 200 events. [`Replay::resume`] continues an interrupted replay and may
//! send one page again.

mod builder;
mod config;
mod coverage;
mod error;
mod gaps;
mod lease;
mod outcome;
mod rebuild;
mod runner;
mod selection;
mod sender;
mod start;
mod target;

pub use builder::Replay;
pub use config::{Gaps, OnBadEvent};
pub use error::ReplayError;
pub use outcome::{Outcome, ReplayProgress, ReportedEvent};
pub use rebuild::{Rebuild, Redelivery};
pub use selection::Selection;
pub use target::ReplayTarget;
