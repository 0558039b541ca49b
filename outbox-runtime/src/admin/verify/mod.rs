//! Checks that a consumer has applied every event that its producers have published, and redelivers lost ones.
//!
//! A consumer notices a lost event only if a later one of its aggregate arrives. [`Verify`] also finds the others, by
//! comparing each sequence of an outbox with the consumer's position. It needs no broker and takes no locks.
//!
//! ```
//! use outbox_runtime::admin::verify::{Verify, VerifyError};
//! use sea_orm::DatabaseConnection;
//!
//! async fn check(billing: DatabaseConnection, orders: DatabaseConnection) -> Result<(), VerifyError> {
//!     let report = Verify::new(billing, "billing").outbox(orders).run().await?;
//!     for range in &report.ranges {
//!         println!("{}: {} {}..={}", range.state, range.ordering_key, range.first, range.last);
//!     }
//!     Ok(())
//! }
//! ```

mod builder;
mod classify;
mod error;
mod repair;
mod report;
mod scan;

pub use builder::Verify;
pub use error::VerifyError;
pub use report::{EventRange, EventState, Report, Verdict, VerifyProgress};
