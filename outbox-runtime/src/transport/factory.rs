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
    note = "use an adapter such as `DatabaseTransport`, or pass a publisher and sources to `ServiceBuilder::add_relay` and `add_consumer`",
    note = "to add a publisher beside the database transport, use `add_relay(Relay::builder(db, publisher).beside_feed())`"
)]
#[doc(alias = "broker")]
pub trait Transport: Send {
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

    /// Applies `map` to the publisher, to set its options or to wrap it.
    ///
    /// A service keeps its transport until it starts, so use a `move` closure there.
    fn map_publisher<P, F>(self, map: F) -> impl Transport<Publisher = P, Source = Self::Source>
    where
        Self: Sized,
        P: Publisher,
        F: Fn(Self::Publisher) -> P + Send,
    {
        MapPublisher(self, map)
    }

    /// Applies `map` to each source, to set its options or to wrap it.
    ///
    /// A service keeps its transport until it starts, so use a `move` closure there.
    fn map_source<S, F>(self, map: F) -> impl Transport<Publisher = Self::Publisher, Source = S>
    where
        Self: Sized,
        S: Source + 'static,
        F: Fn(Self::Source) -> S + Send,
    {
        MapSource(self, map)
    }
}

struct MapPublisher<T, F>(T, F);

impl<T: Transport, P: Publisher, F: Fn(T::Publisher) -> P + Send> Transport for MapPublisher<T, F> {
    type Publisher = P;
    type Source = T::Source;

    fn publisher(&self) -> Result<P, BoxError> {
        self.0.publisher().map(&self.1)
    }

    fn source(&self, consumer: &str) -> Result<T::Source, BoxError> {
        self.0.source(consumer)
    }
}

struct MapSource<T, F>(T, F);

impl<T: Transport, S: Source + 'static, F: Fn(T::Source) -> S + Send> Transport for MapSource<T, F> {
    type Publisher = T::Publisher;
    type Source = S;

    fn publisher(&self) -> Result<T::Publisher, BoxError> {
        self.0.publisher()
    }

    fn source(&self, consumer: &str) -> Result<S, BoxError> {
        self.0.source(consumer).map(&self.1)
    }
}
