//! Connects a service to Kafka.

use std::fmt;

use outbox_runtime::{BoxError, transport::Transport};
use rdkafka::ClientConfig;

use super::{publisher::KafkaPublisher, source::KafkaSource};
use crate::address::DEFAULT_DESTINATION;

/// Creates the [`KafkaPublisher`] and the [`KafkaSource`]s of a service.
#[derive(Clone)]
pub struct KafkaTransport {
    config: ClientConfig,
    topic: String,
}

impl KafkaTransport {
    /// Creates a transport whose producer and consumers share the librdkafka settings in `config`.
    pub fn new(config: ClientConfig) -> Self {
        Self { config, topic: DEFAULT_DESTINATION.into() }
    }

    /// Sets the topic, which must exist. Defaults to `outbox`.
    pub fn topic(mut self, name: impl Into<String>) -> Self {
        self.topic = name.into();
        self
    }
}

impl Transport for KafkaTransport {
    type Publisher = KafkaPublisher;
    type Source = KafkaSource;

    fn publisher(&self) -> Result<KafkaPublisher, BoxError> {
        Ok(KafkaPublisher::new(self.config.clone())?.fixed_topic(self.topic.clone()))
    }

    fn source(&self, _: &str) -> Result<KafkaSource, BoxError> {
        Ok(KafkaSource::new(self.config.clone(), &[self.topic.as_str()])?)
    }
}

/// Omits the settings, which may contain credentials.
impl fmt::Debug for KafkaTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KafkaTransport").field("topic", &self.topic).finish_non_exhaustive()
    }
}
