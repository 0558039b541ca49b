//! A conformance suite for broker adapters.
//!
//! It checks that a publisher and its source provide the guarantees that relays and consumers depend on. Implement
//! [`Broker`] for the pair, then run [`check`] for each of [`Case::ALL`] against a real server.
//!
//! ```
//! use outbox_runtime::{
//!     BoxError,
//!     testing::conformance::{Broker, Case, check},
//!     transport::Transport,
//! };
//!
//! struct Fixture<T>(T);
//!
//! impl<T: Transport + Sync> Broker for Fixture<T> {
//!     type Publisher = T::Publisher;
//!     type Source = T::Source;
//!     async fn publisher(&self) -> Result<T::Publisher, BoxError> {
//!         self.0.publisher()
//!     }
//!     async fn source(&self, group: &str) -> Result<T::Source, BoxError> {
//!         self.0.source(group)
//!     }
//! }
//!
//! async fn transport_keeps_order(transport: impl Transport + Sync) -> Result<(), BoxError> {
//!     check(&Fixture(transport), Case::Order).await
//! }
//! ```

mod broker;
mod cases;
mod session;

pub use broker::{Broker, Case};
use cases::Outcome;

use crate::event::BoxError;

/// Runs one case. Each step times out after one minute. Requires a Tokio runtime with timers enabled.
///
/// # Errors
/// Returns an error if the adapter violates the guarantee or the fixture fails. Also fails if the case is skipped but
/// missing from [`Broker::skipped_cases`], or is listed there but runs.
pub async fn check<B: Broker>(broker: &B, case: Case) -> Result<(), BoxError> {
    let outcome = run(broker, case).await?;
    match (outcome, broker.skipped_cases().contains(&case)) {
        (Outcome::Passed, false) | (Outcome::Skipped(_), true) => Ok(()),
        (Outcome::Passed, true) => Err(format!("`Case::{case:?}` ran; remove it from `Broker::skipped_cases`").into()),
        (Outcome::Skipped(reason), false) => Err(format!(
            "`Case::{case:?}` was skipped because {reason}; if that is intended, add it to `Broker::skipped_cases`"
        )
        .into()),
    }
}

async fn run<B: Broker>(broker: &B, case: Case) -> Result<Outcome, BoxError> {
    match case {
        Case::Order => cases::order(broker).await?,
        Case::Acknowledgement => cases::acknowledgement(broker).await?,
        Case::Duplicate => cases::duplicate(broker).await?,
        Case::Text => cases::text(broker).await?,
        Case::Headers => cases::headers(broker).await?,
        Case::SlowConsumer => cases::slow_consumer(broker).await?,
        Case::Reconnect => cases::reconnect(broker).await?,
        Case::TooLarge => return cases::too_large(broker).await,
        Case::Outage => return cases::outage(broker).await,
        Case::Batch => return cases::batch(broker).await,
    }
    Ok(Outcome::Passed)
}
