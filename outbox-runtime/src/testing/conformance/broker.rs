//! The fixture that an adapter provides to the suite.

use crate::{
    event::BoxError,
    transport::{Publisher, Source},
};

/// A test fixture that creates connected publishers and sources, and controls their server.
pub trait Broker: Send + Sync {
    /// The publisher under test.
    type Publisher: Publisher;
    /// The source under test.
    type Source: Source + 'static;

    /// Creates a publisher.
    fn publisher(&self) -> impl Future<Output = Result<Self::Publisher, BoxError>> + Send;

    /// Creates a source for the consumer group `group`. The suite also passes this name to [`Source::connect`].
    ///
    /// The group does not exist before the first call. Later calls simulate a restart of its consumer.
    fn source(&self, group: &str) -> impl Future<Output = Result<Self::Source, BoxError>> + Send;

    /// Makes the server unavailable.
    ///
    /// The default implementation returns `false` for "not supported", so [`Case::Outage`](super::Case::Outage) passes
    /// without testing an outage.
    fn interrupt(&self) -> impl Future<Output = Result<bool, BoxError>> + Send {
        async { Ok(false) }
    }

    /// Makes the server available again. It must retain every event that it has acknowledged.
    fn restore(&self) -> impl Future<Output = Result<(), BoxError>> + Send {
        async { Ok(()) }
    }

    /// Returns a payload size that exceeds the broker's limit.
    ///
    /// Defaults to `None`, which skips [`Case::TooLarge`](super::Case::TooLarge).
    fn oversized_payload_bytes(&self) -> Option<usize> {
        None
    }
}
