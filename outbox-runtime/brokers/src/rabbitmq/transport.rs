//! Connects a service to RabbitMQ.

use outbox_runtime::{BoxError, transport::Transport};

use super::{connection::RabbitConnector, publisher::RabbitPublisher, source::RabbitSource};

/// Creates the [`RabbitPublisher`] and the [`RabbitSource`]s of a service.
#[derive(Clone, Debug)]
#[doc(alias("AMQP", "RabbitMQ"))]
pub struct RabbitTransport {
    connector: RabbitConnector,
}

impl RabbitTransport {
    /// Creates a transport that opens one connection for the publisher and one for each source.
    pub fn new(connector: RabbitConnector) -> Self {
        Self { connector }
    }
}

impl Transport for RabbitTransport {
    type Publisher = RabbitPublisher;
    type Source = RabbitSource;

    fn publisher(&self) -> Result<RabbitPublisher, BoxError> {
        Ok(RabbitPublisher::new(self.connector.clone()))
    }

    fn source(&self, _: &str) -> Result<RabbitSource, BoxError> {
        Ok(RabbitSource::new(self.connector.clone()))
    }
}
