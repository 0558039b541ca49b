//! The suite's cases, and the fixture that an adapter provides for them.

use crate::{
    event::BoxError,
    transport::{Publisher, Source},
};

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
    /// [`publish_batch`](Publisher::publish_batch) stops at the first failure and reports how many
    /// events were acknowledged. Skipped if [`max_batch_size`](Publisher::max_batch_size) is 1.
    Batch,
    /// After [`disconnect`](Source::disconnect), the unacknowledged events go to another source, or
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
    /// The default implementation returns `false` for "not supported", which skips [`Case::Outage`].
    fn interrupt(&self) -> impl Future<Output = Result<bool, BoxError>> + Send {
        async { Ok(false) }
    }

    /// Makes the server available again. It must retain every event that it has acknowledged.
    fn restore(&self) -> impl Future<Output = Result<(), BoxError>> + Send {
        async { Ok(()) }
    }

    /// Returns a payload size that exceeds the broker's limit.
    ///
    /// Defaults to `None`, which skips [`Case::TooLarge`].
    fn oversized_payload_bytes(&self) -> Option<usize> {
        None
    }

    /// Declares the cases that cannot run with this fixture. Defaults to none, so that a skipped case fails.
    ///
    /// Only [`Case::TooLarge`], [`Case::Outage`] and [`Case::Batch`] can be skipped.
    fn skipped_cases(&self) -> &[Case] {
        &[]
    }
}
