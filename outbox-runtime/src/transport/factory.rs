//! The interface between a service and a broker.

use super::{publisher::Publisher, source::Source};
use crate::event::BoxError;

/// Creates the publisher and the sources of a [`Service`](crate::Service).
///
/// Neither method may contact the broker, so that a service can start during an outage. Connect in
/// [`Publisher::publish`] and [`Source::connect`], whose errors are retried.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a transport",
    label = "a service needs a `Transport`",
    note = "use an adapter such as `LocalBus`, or pass a publisher and sources to `ServiceBuilder::add_relay` and `add_consumer`"
)]
#[doc(alias = "broker")]
pub trait Transport {
    /// The publisher of the service's relay.
    type Publisher: Publisher;
    /// The source of each consumer.
    type Source: Source + 'static;

    /// Creates the publisher.
    ///
    /// # Errors
    /// Returns an error if the configuration is invalid.
    fn publisher(&self) -> Result<Self::Publisher, BoxError>;

    /// Creates a source through which the consumer named `consumer` receives every event.
    ///
    /// # Errors
    /// Returns an error if the configuration or the name is invalid.
    fn source(&self, consumer: &str) -> Result<Self::Source, BoxError>;
}
