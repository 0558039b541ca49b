//! Connects a service to Redis Streams.

use std::fmt;

use outbox_runtime::{BoxError, transport::Transport};
use redis::Client;

use super::{publisher::RedisPublisher, source::RedisSource};

/// Creates the [`RedisPublisher`] and the [`RedisSource`]s of a service, which must be built within a Tokio runtime.
#[derive(Clone)]
pub struct RedisTransport {
    client: Client,
}

impl RedisTransport {
    /// Creates a transport that connects through `client`.
    pub fn new(client: Client) -> Self {
        Self { client }
    }
}

impl Transport for RedisTransport {
    type Publisher = RedisPublisher;
    type Source = RedisSource;

    fn publisher(&self) -> Result<RedisPublisher, BoxError> {
        Ok(RedisPublisher::new(self.client.clone())?)
    }

    fn source(&self, _: &str) -> Result<RedisSource, BoxError> {
        Ok(RedisSource::new(self.client.clone()))
    }
}

/// Omits the client, whose URL may contain credentials.
impl fmt::Debug for RedisTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisTransport").finish_non_exhaustive()
    }
}
