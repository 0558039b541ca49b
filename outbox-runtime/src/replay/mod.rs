//! Publishes events from the log again, with their original IDs and sequence numbers, for example to fill a new topic
//! or to replace messages that a broker has lost. Requires the `relay` feature.
//!
//! ```
//! use outbox_runtime::{
//!     replay::{Replay, ReplayError, Selection},
//!     transport::Publisher,
//! };
//!
//! async fn backfill(db: sea_orm::DatabaseConnection, topic: impl Publisher) -> Result<u64, ReplayError> {
//!     let replay = Replay::publish(db, Selection::of("order"), topic).rate_limit(500);
//!     println!("starting replay {}", replay.id());
//!     Ok(replay.run().await?.sent)
//! }
//! ```
//!
//! # Guarantees
//!
//! Every selected event that was committed before the replay started and is still in the log is delivered at least
//! once. Events committed later may be left to the relay. Events are sent in the order in which they were recorded,
//! which is each aggregate's sequence order unless the database clock has stepped back.
//!
//! A replay never overtakes the relay. It waits until pending events have been published, so a relay must be running.
//! If an event is quarantined or has been failing for five minutes while others succeed, the replay excludes the rest
//! of its aggregate and lists it in [`ReplayReport::held`].
//!
//! A broker receives the replacement of a repaired event. A replay to the feed sends the original, and needs a running
//! consumer of the feed instead of a relay. Payloads are not decoded. A replay can fill another broker, so it does not
//! check the broker's identity.
//!
//! A replay only reads the database, so it does not delay cleanup. If cleanup deletes selected events before they are
//! sent, the replay fails with [`ReplayError::HistoryGap`].
//!
//! Progress is not stored. To continue an interrupted replay, pass a [`ReplayReport::resume_point`] to
//! [`Replay::resume`].

mod builder;
mod config;
mod error;
mod point;
mod report;
mod runner;
mod selection;

pub use builder::Replay;
pub use error::ReplayError;
pub use report::{RejectedEvent, ReplayReport};
pub use selection::Selection;
