//! Connects a service to NATS JetStream.

use std::sync::Arc;

use async_nats::{Client, ConnectError, ConnectOptions, jetstream::stream::Config};
use outbox_runtime::{BoxError, transport::Transport};

use super::{connection::connect_nats, publisher::NatsPublisher, source::NatsSource, stream::LazyStream};
use crate::address::DEFAULT_DESTINATION;

/// Creates the [`NatsPublisher`] and the [`NatsSource`]s of a service.
///
/// ```
/// use outbox_brokers::{NatsTransport, async_nats::{ConnectOptions, jetstream::stream::Config}};
/// use outbox_runtime::BoxError;
///
/// async fn transport() -> Result<NatsTransport, BoxError> {
///     let nats = NatsTransport::connect("nats://127.0.0.1:4222", ConnectOptions::new()).await?;
///     Ok(nats.create_stream(Config { num_replicas: 3, ..Config::default() }))
/// }
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "JetStream")]
pub struct NatsTransport {
    client: Client,
    stream: String,
    create: Option<Box<Config>>,
}

impl NatsTransport {
    /// Creates a transport that connects like [`connect_nats`], but in the background, so that a service can start
    /// while the server is down. The service's health reports an unreachable server or rejected credentials.
    ///
    /// # Errors
    /// Returns an error if the URL is invalid.
    pub async fn connect(url: &str, options: ConnectOptions) -> Result<Self, ConnectError> {
        connect_nats(url, options.retry_on_initial_connect()).await.map(Self::new)
    }

    /// Creates a transport that uses an existing client.
    pub fn new(client: Client) -> Self {
        Self { client, stream: DEFAULT_DESTINATION.into(), create: None }
    }

    /// Sets the name of the stream, which is also the prefix of its subjects. Defaults to `outbox`.
    pub fn stream(mut self, name: impl Into<String>) -> Self {
        self.stream = name.into();
        self
    }

    /// Creates the stream with `config` before its first use, unless it exists. By default the stream must exist.
    ///
    /// The name in `config` is replaced with the [stream's](Self::stream), and empty subjects with `NAME.*`. The relay's
    /// publish timeout must then exceed 9 seconds, as it does by default.
    pub fn create_stream(mut self, config: Config) -> Self {
        self.create = Some(Box::new(config));
        self
    }

    fn lazy_stream(&self) -> Option<Arc<LazyStream>> {
        let mut config = self.create.as_deref()?.clone();
        config.name.clone_from(&self.stream);
        if config.subjects.is_empty() {
            config.subjects.push(format!("{}.*", self.stream));
        }
        Some(Arc::new(LazyStream::new(config)))
    }
}

impl Transport for NatsTransport {
    type Publisher = NatsPublisher;
    type Source = NatsSource;

    fn publisher(&self) -> Result<NatsPublisher, BoxError> {
        Ok(NatsPublisher::new(self.client.clone()).fixed_subject(self.stream.clone()).creating(self.lazy_stream()))
    }

    fn source(&self, _: &str) -> Result<NatsSource, BoxError> {
        let source = NatsSource::new(self.client.clone()).stream(self.stream.clone(), self.stream.clone());
        Ok(source.creating(self.lazy_stream()))
    }
}
