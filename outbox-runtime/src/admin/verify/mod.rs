//! Checks that a consumer has processed every event that its producers have committed.
//!
//! A consumer notices a lost event only if a later one of its aggregate arrives. [`Verify`] also finds the others, by
//! comparing each sequence of an outbox with the consumer's position. An absent event is lost only once the consumer
//! has recorded that it has read past the event's publication. A verification needs no broker and blocks no delivery.
//!
//! ```
//! use outbox_runtime::admin::{AdminError, verify::Verify};
//! use sea_orm::DatabaseConnection;
//!
//! async fn check(billing: DatabaseConnection, orders: DatabaseConnection) -> Result<(), AdminError> {
//!     let report = Verify::new(billing, "billing").outbox(orders).run().await?;
//!     println!("{}", report.verdict());
//!     Ok(())
//! }
//! ```
//!
//! # Limits
//!
//! These events are never reported:
//!
//! - Events before the consumer's start, and gaps that were accepted for an ordered consumer.
//! - Events that were skipped in the outbox, for which the relay has published a marker.
//! - With partial history, an aggregate's first events, if they were published within a minute of the consumer's
//!   creation. Its subscription may not have existed yet.
//!
//! If an ordered consumer has joined mid-stream, an expired first event only counts in [`Report::unchecked`], unless an
//! earlier verification has found its loss.
//!
//! A rebuild clears the stored result. It keeps dismissals, unless it forgets the projection's repairs.

mod barrier;
mod builder;
mod classify;
mod report;
mod resolve;
mod scan;
mod sides;
mod unhandled;
mod wait;

pub use builder::Verify;
pub use report::Report;
#[doc(hidden)]
pub use report::{Action, EventRange, EventState};

pub use crate::store::inbox::record::Verdict;
#[doc(hidden)]
pub use crate::store::inbox::record::Verification;
