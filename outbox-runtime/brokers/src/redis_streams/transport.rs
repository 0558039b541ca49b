//! Connects a service to Redis Streams.

use outbox_runtime::{BoxError, transport::Transport};

use super::{connection::RedisConnector, publisher::RedisPublisher, source::RedisSource};

/// Creates the [`RedisPublisher`] and the [`RedisSource`]s of a service.
#[derive(Clone, Debug)]
pub struct RedisTransport {
    connector: RedisConnector,
}

impl RedisTransport {
    /// Creates a transport that connects through a [`Client`](redis::Client) or a [`RedisConnector`].
    pub fn new(connector: impl Into<RedisConnector>) -> Self {
        Self { connector: connector.into() }
    }
}

impl Transport for RedisTransport {
    type Publisher = RedisPublisher;
    type Source = RedisSource;

    fn publisher(&self) -> Result<RedisPublisher, BoxError> {
        Ok(RedisPublisher::new(self.connector.clone()))
    }

    fn source(&self, _: &str) -> Result<RedisSource, BoxError> {
        Ok(RedisSource::new(self.connector.clone()))
    }
}
