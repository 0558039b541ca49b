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

pub use broker::Broker;

use crate::event::BoxError;

/// A guarantee that an adapter must provide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Case {
    /// Each aggregate's events arrive in publish order while several aggregates are published concurrently.
    Order,
    /// Unacknowledged events are redelivered in order after the consumer restarts.
    Acknowledgement,
    /// An event published twice keeps its ID and sequence number, and does not block later events.
    Duplicate,
    /// Headers, IDs and payloads arrive unchanged, including Unicode, control characters and a `null` payload.
    Text,
    /// Custom headers arrive unchanged, up to their size limits. Includes names that differ only in case or that
    /// protocols use themselves, and values with whitespace or escape sequences.
    Headers,
    /// An oversized event is rejected permanently, and later events are still published.
    TooLarge,
    /// Publishing fails with [`Unavailable`](crate::transport::PublishError::Unavailable) during an outage. The
    /// existing publisher and source recover afterwards.
    Outage,
    /// A slow consumer eventually receives every event.
    SlowConsumer,
    /// [`publish_batch`](crate::transport::Publisher::publish_batch) stops at the first failure and reports how many
    /// events were acknowledged. Skipped if [`max_batch_size`](crate::transport::Publisher::max_batch_size) is 1.
    Batch,
    /// After [`disconnect`](crate::transport::Source::disconnect), the unacknowledged events go to another source, or
    /// to the same one if it connects again. Connecting can be cancelled and repeated.
    Reconnect,
}

impl Case {
    /// Every case.
    pub const ALL: [Self; 10] = [
        Self::Order,
        Self::Acknowledgement,
        Self::Duplicate,
        Self::Text,
        Self::Headers,
        Self::TooLarge,
        Self::Outage,
        Self::SlowConsumer,
        Self::Batch,
        Self::Reconnect,
    ];
}

/// Runs one case. Each step times out after one minute. Requires a Tokio runtime with timers enabled.
///
/// # Errors
/// Returns an error if the adapter violates the guarantee or the fixture fails.
pub async fn check<B: Broker>(broker: &B, case: Case) -> Result<(), BoxError> {
    match case {
        Case::Order => cases::order(broker).await,
        Case::Acknowledgement => cases::acknowledgement(broker).await,
        Case::Duplicate => cases::duplicate(broker).await,
        Case::Text => cases::text(broker).await,
        Case::Headers => cases::headers(broker).await,
        Case::TooLarge => cases::too_large(broker).await,
        Case::Outage => cases::outage(broker).await,
        Case::SlowConsumer => cases::slow_consumer(broker).await,
        Case::Batch => cases::batch(broker).await,
        Case::Reconnect => cases::reconnect(broker).await,
    }
}
