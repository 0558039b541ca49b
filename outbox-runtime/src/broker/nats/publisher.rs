//! NATS `JetStream`.

use std::{error::Error as _, time::Duration};

use async_nats::{
    Client, HeaderMap, HeaderName,
    connection::State,
    jetstream::{
        self, Context, ErrorCode,
        context::{ContextBuilder, PublishError as Refusal, PublishErrorKind},
        message::PublishMessage,
        publish::PublishAck,
    },
};

use crate::{
    broker::{destination::Destination, partition_of, percent},
    event::{CloudEvents, Envelope},
    transport::{PublishError, Publisher},
};

/// To send, and to be acknowledged: together below the relay's publish time-out of 10 s.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Publishes to a `JetStream` stream, to the subject `outbox.N`, where N is the event's [partition](partition_of).
///
/// The stream must exist and take `outbox.*`. The event's id is the message's `Nats-Msg-Id`, so the server itself drops what comes
/// twice within the stream's duplicate window (2 minutes unless set). An event is acknowledged when the server has stored it, on a
/// majority of replicas if the stream has several.
///
/// | the server says | the relay |
/// | --- | --- |
/// | message larger than server or stream allow | quarantines the event |
/// | anything else: not connected, no stream, not authorized, stream full, no answer in 3 s | waits for the broker |
///
/// ```
/// use outbox_runtime::{BoxError, NatsPublisher, async_nats};
///
/// async fn publisher() -> Result<NatsPublisher, BoxError> {
///     let client = async_nats::connect("127.0.0.1:4222").await?; // or `ConnectOptions`, for TLS and credentials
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
pub struct NatsPublisher {
    client: Client,
    context: Context,
    subject: Destination,
    form: CloudEvents,
}

impl NatsPublisher {
    /// Publishes through this client, which reconnects by itself.
    pub fn new(client: Client) -> Self {
        let context = ContextBuilder::new().timeout(TIMEOUT).build(client.clone());
        Self { client, context, subject: Destination::default(), form: CloudEvents::default() }
    }

    /// What stands before the partition in an event's subject; `outbox` unless told. It should depend on the event's aggregate
    /// only.
    pub fn subject(mut self, name: impl Fn(&Envelope) -> String + Send + Sync + 'static) -> Self {
        self.subject = Destination::each(name);
        self
    }

    /// The form of messages.
    pub fn form(mut self, form: CloudEvents) -> Self {
        self.form = form;
        self
    }
}

impl Publisher for NatsPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        // The client would keep the message, and send it late, when the event may have been sent again.
        if self.client.connection_state() != State::Connected {
            return Err(PublishError::unavailable("the client is not connected to a server"));
        }
        let message = self.form.encode(event);
        let mut headers = HeaderMap::new();
        headers.insert("content-type", &*message.content_type);
        for (name, value) in &message.attributes {
            let name: HeaderName = format!("ce-{name}").parse().map_err(PublishError::rejected)?;
            headers.insert(name, &*percent::encode(value));
        }
        let subject = format!("{}.{}", self.subject.of(event), partition_of(&event.context.aggregate_id));
        let message =
            PublishMessage::build().payload(message.body.into()).headers(headers).message_id(event.deduplication_id());
        let stored = self.context.send_publish(subject, message).await.map_err(refusal)?.await.map_err(refusal)?;
        if is_remembered_only(&stored) {
            let problem = "the server knows the event's id and does not say where the event is: it may not be stored";
            return Err(PublishError::unavailable(problem));
        }
        Ok(())
    }

    fn client_timeout(&self) -> Option<Duration> {
        Some(2 * TIMEOUT)
    }
}

/// A server older than August 2024 remembers the id of an event that it has proposed to its replicas, also if no majority has taken it,
/// and answers the next try as if it were stored (nats-server pull requests 5827 and 6415).
fn is_remembered_only(answer: &PublishAck) -> bool {
    answer.duplicate && answer.sequence == 0
}

/// What a stream will never take.
const TOO_LARGE: [ErrorCode; 2] = [ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM, ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM];

fn refusal(error: Refusal) -> PublishError {
    let of_server = error.source().and_then(|source| source.downcast_ref::<jetstream::Error>());
    let is_too_large = of_server.is_some_and(|error| TOO_LARGE.contains(&error.error_code()));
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
    fn a_duplicate_of_what_is_nowhere_is_not_published() -> Result<(), serde_json::Error> {
        let answer = |json: &str| serde_json::from_str::<PublishAck>(json).map(|answer| is_remembered_only(&answer));
        assert!(answer(r#"{"stream":"outbox","seq":0,"duplicate":true}"#)?);
        assert!(!answer(r#"{"stream":"outbox","seq":7,"duplicate":true}"#)?);
        assert!(!answer(r#"{"stream":"outbox","seq":7}"#)?);
        Ok(())
    }
}
