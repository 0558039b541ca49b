//! Publishes to NATS JetStream.

use std::{error::Error as _, sync::Arc, time::Duration};

use async_nats::{
    Client, HeaderMap, HeaderName,
    connection::State,
    jetstream::{
        self, Context, ErrorCode,
        context::{ContextBuilder, PublishError as JetStreamPublishError, PublishErrorKind},
        message::PublishMessage,
        publish::PublishAck,
    },
};
use outbox_runtime::{
    Envelope,
    event::{CloudEvents, OrderingKey},
    transport::{Destination, PublishError, Publisher},
};

use super::{
    identity::identify,
    stream::{CREATE_TIMEOUT, LazyStream},
};
use crate::{address::Address, partition::partition_of, percent, trace};

/// Applies separately to the send and the acknowledgement. The sum must be shorter than the relay's default publish
/// timeout of 10 seconds.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Publishes events to the JetStream subject `outbox.N`, where `N` is the aggregate's [partition](partition_of).
///
/// A stream that captures `outbox.*` must already exist. An event is acknowledged once a majority of the stream's
/// replicas have stored it. `Nats-Msg-Id` is set to [`Envelope::deduplication_id`], so the server discards duplicates
/// within the stream's duplicate window (two minutes by default).
///
/// | Failure | [`PublishError`] |
/// | --- | --- |
/// | Message exceeds the size limit of the server or stream | `Rejected`, permanent |
/// | Any other, such as disconnected, missing or full stream, not authorized or 3-second timeout | `Unavailable` |
///
/// ```
/// use outbox_brokers::{NatsPublisher, async_nats};
/// use outbox_runtime::BoxError;
///
/// async fn publisher() -> Result<NatsPublisher, BoxError> {
///     let client = async_nats::connect("127.0.0.1:4222").await?; // or `connect_nats`, for TLS and credentials
///     let stream = async_nats::jetstream::stream::Config {
///         name: "outbox".into(),
///         subjects: vec!["outbox.*".into()],
///         ..Default::default()
///     };
///     async_nats::jetstream::new(client.clone()).get_or_create_stream(stream).await?;
///     Ok(NatsPublisher::new(client))
/// }
/// ```
#[derive(Clone, Debug)]
#[doc(alias = "JetStream")]
pub struct NatsPublisher {
    client: Client,
    context: Context,
    subject: Address,
    format: CloudEvents,
    lazy_stream: Option<Arc<LazyStream>>,
}

impl NatsPublisher {
    /// Creates a publisher that uses `client`. The client reconnects automatically.
    pub fn new(client: Client) -> Self {
        let context = ContextBuilder::new().timeout(TIMEOUT).build(client.clone());
        Self { client, context, subject: Address::default(), format: CloudEvents::default(), lazy_stream: None }
    }

    /// Sets one subject prefix for all events. Unlike with [`subject`](Self::subject), a relay can then detect another
    /// service that publishes the same outbox under a different name.
    pub fn fixed_subject(mut self, name: impl Into<String>) -> Self {
        self.subject = Address::fixed(name.into());
        self
    }

    pub(super) fn creating(mut self, stream: Option<Arc<LazyStream>>) -> Self {
        self.lazy_stream = stream;
        self
    }

    /// Sets a function that selects the subject prefix by ordering key. Defaults to `outbox` for all events.
    pub fn subject(mut self, name: impl Fn(OrderingKey<'_>) -> String + Send + Sync + 'static) -> Self {
        self.subject = Address::per_key(name);
        self
    }

    /// Sets how events are encoded. Defaults to [`CloudEvents::default`].
    pub fn format(mut self, format: CloudEvents) -> Self {
        self.format = format;
        self
    }
}

impl Publisher for NatsPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        // A disconnected client would buffer the message and send it late, possibly after the relay has retried it.
        if self.client.connection_state() != State::Connected {
            return Err(PublishError::unavailable("NATS client is not connected"));
        }
        if let Some(stream) = &self.lazy_stream {
            stream.ensure_exists(&self.client).await.map_err(PublishError::unavailable)?;
        }
        let message = self.format.encode(event);
        let mut headers = HeaderMap::new();
        headers.insert("content-type", &*message.content_type);
        for (name, value) in &message.attributes {
            let name: HeaderName = format!("ce-{name}").parse().map_err(PublishError::rejected)?;
            headers.insert(name, &*percent::encode(value));
        }
        for (name, value) in trace::headers(event) {
            headers.insert(name, value);
        }
        let subject = format!("{}.{}", self.subject.resolve(event), partition_of(event.context.ordering_key().id));
        let message =
            PublishMessage::build().payload(message.body.into()).headers(headers).message_id(event.deduplication_id());
        let ack =
            self.context.send_publish(subject, message).await.map_err(classify_error)?.await.map_err(classify_error)?;
        if is_unconfirmed_duplicate(&ack) {
            let reason = "NATS reported a duplicate without a stream sequence; the event may not be stored";
            return Err(PublishError::unavailable(reason));
        }
        Ok(())
    }

    fn destination(&self) -> Destination {
        let client = self.client.clone();
        let context = self.context.clone();
        let cache = super::identity::Cache::default();
        Destination::broker("NATS", self.subject.fixed_name())
            .client_timeout(2 * TIMEOUT + if self.lazy_stream.is_some() { CREATE_TIMEOUT } else { Duration::ZERO })
            .identified_by(move || identify(client.clone(), context.clone(), cache.clone()))
    }
}

/// Returns whether the server reported a duplicate that it may not have stored.
///
/// Servers released before August 2024 record a message ID when they propose the message to their replicas, even if no
/// majority accepts it. They acknowledge the retry as a duplicate with sequence 0. See nats-server pull requests 5827
/// and 6415.
fn is_unconfirmed_duplicate(ack: &PublishAck) -> bool {
    ack.duplicate && ack.sequence == 0
}

const SIZE_LIMIT_ERRORS: [ErrorCode; 2] =
    [ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM, ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM];

fn classify_error(error: JetStreamPublishError) -> PublishError {
    let server_error = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
    let is_too_large = server_error.is_some_and(|error| SIZE_LIMIT_ERRORS.contains(&error.error_code()));
    if is_too_large || error.kind() == PublishErrorKind::MaxPayloadExceeded {
        PublishError::rejected(error)
    } else {
        PublishError::unavailable(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_ack_without_sequence_is_unconfirmed() -> Result<(), serde_json::Error> {
        let is_unconfirmed =
            |json: &str| serde_json::from_str::<PublishAck>(json).map(|ack| is_unconfirmed_duplicate(&ack));
        assert!(is_unconfirmed(r#"{"stream":"outbox","seq":0,"duplicate":true}"#)?);
        assert!(!is_unconfirmed(r#"{"stream":"outbox","seq":7,"duplicate":true}"#)?);
        assert!(!is_unconfirmed(r#"{"stream":"outbox","seq":7}"#)?);
        Ok(())
    }
}
