//! Does a publisher and its source keep what a relay and a consumer rely on?
//!
//! Implement [`Broker`] for the pair and run [`check`] for each of [`Case::ALL`], against the real server. This project's own adapters
//! pass it.
//!
//! ```
//! use outbox_runtime::{BoxError, Incoming, LocalBus, LocalSource, testing::conformance::{Broker, Case, check}};
//!
//! struct InProcess(LocalBus);
//!
//! impl Broker for InProcess {
//!     type Publisher = LocalBus;
//!     type Source = LocalSource;
//!     async fn publisher(&self) -> Result<LocalBus, BoxError> {
//!         Ok(self.0.clone())
//!     }
//!     async fn source(&self, _group: &str) -> Result<LocalSource, BoxError> {
//!         Ok(self.0.source("tests")?)
//!     }
//! }
//!
//! # tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(async {
//! check(&InProcess(LocalBus::new(["tests"])?), Case::Text).await
//! # })?;
//! # Ok::<(), BoxError>(())
//! ```

mod cases;
mod session;

use crate::{
    event::BoxError,
    transport::{Publisher, Source},
};

/// A publisher, the source that gets what it publishes, and a hand on the server between them.
pub trait Broker: Send + Sync {
    /// What a relay would be given.
    type Publisher: Publisher;
    /// What a consumer would be given.
    type Source: Source + 'static;

    /// A new publisher.
    fn publisher(&self) -> impl Future<Output = Result<Self::Publisher, BoxError>> + Send;

    /// A source for the next run of this consumer group, which is new at its first call.
    fn source(&self, group: &str) -> impl Future<Output = Result<Self::Source, BoxError>> + Send;

    /// Takes the server away, as an outage does. `false`: there is no way to, and [`Case::Outage`] passes without having looked.
    fn interrupt(&self) -> impl Future<Output = Result<bool, BoxError>> + Send {
        async { Ok(false) }
    }

    /// Gives it back, with everything that it had acknowledged.
    fn restore(&self) -> impl Future<Output = Result<(), BoxError>> + Send {
        async { Ok(()) }
    }

    /// A payload of so many bytes is more than the broker takes. `None`: it takes all.
    fn too_large(&self) -> Option<usize> {
        None
    }
}

/// One thing that is relied on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Case {
    /// Events of an aggregate arrive in the order of their publication, beside those of others.
    Order,
    /// What is not acknowledged comes again, in order, to the next run of the group.
    Acknowledgement,
    /// An event that is published twice keeps its id and number, and does not stand in the way of the next.
    Duplicate,
    /// Headers, ids and payloads of any text arrive as they were, and so does a payload of `null`.
    Text,
    /// An event larger than the broker takes is rejected for good, and others go on.
    TooLarge,
    /// While the server is away events are refused as [`Unavailable`](crate::PublishError::Unavailable); afterwards the same publisher and
    /// the same source go on.
    Outage,
    /// A consumer that takes its time gets everything in the end.
    SlowConsumer,
    /// A run of events ([`Publisher::publish_batch`]) ends at the first that fails, and says rightly how many were taken. Of a publisher that
    /// takes [one at a time](Publisher::max_batch_size) there is nothing to try.
    Run,
}

impl Case {
    /// All of them.
    pub const ALL: [Self; 8] = [
        Self::Order,
        Self::Acknowledgement,
        Self::Duplicate,
        Self::Text,
        Self::TooLarge,
        Self::Outage,
        Self::SlowConsumer,
        Self::Run,
    ];
}

/// Tries one case. Each of its steps may take a minute. It needs a tokio runtime with its time switched on.
///
/// # Errors
/// What the adapter did not keep, or what stood in the way of trying it.
pub async fn check<B: Broker>(broker: &B, case: Case) -> Result<(), BoxError> {
    match case {
        Case::Order => cases::order(broker).await,
        Case::Acknowledgement => cases::acknowledgement(broker).await,
        Case::Duplicate => cases::duplicate(broker).await,
        Case::Text => cases::text(broker).await,
        Case::TooLarge => cases::too_large(broker).await,
        Case::Outage => cases::outage(broker).await,
        Case::SlowConsumer => cases::slow_consumer(broker).await,
        Case::Run => cases::run(broker).await,
    }
}
