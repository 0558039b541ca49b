//! Consumes from NATS JetStream.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_nats::{
    Client,
    jetstream::{
        self, AckKind, Message,
        consumer::{AckPolicy, PullConsumer, pull},
        message::Acker,
    },
};
use futures_util::{
    future::try_join_all,
    stream::{SelectAll, StreamExt as _, select_all},
};
use tokio::{runtime::Handle, time::Instant};

use crate::{
    broker::{decode, destination::DEFAULT_DESTINATION, partition::PARTITIONS, percent, resumable::ResumableFuture},
    event::{BoxError, Envelope},
    transport::{AckFuture, Acknowledge, Incoming, Source, SourceError},
};

/// Receives events from a JetStream stream. Sources with the same group name share the events.
///
/// Creates one durable JetStream consumer per [partition](crate::partition_of), named `GROUP-0` to `GROUP-31`. Each
/// allows one unacknowledged message, which preserves order across any number of instances and limits the group to 32
/// concurrent events. If an instance crashes, its messages are redelivered after [`ack_wait`](Self::ack_wait).
///
/// A new group starts at the oldest event in the stream. Limits on the stream's age, length or size can delete unread
/// events; interest and work-queue retention wait for acknowledgement.
///
/// Reading fails with [`SourceError::Fatal`] if the group already exists with a different subject.
///
/// ```
/// use outbox_runtime::{BoxError, NatsSource, async_nats};
///
/// async fn source() -> Result<NatsSource, BoxError> {
///     Ok(NatsSource::new(async_nats::connect("127.0.0.1:4222").await?, "billing"))
/// }
/// ```
#[doc(alias = "JetStream")]
pub struct NatsSource {
    config: SubscriptionConfig,
    messages: Option<Messages>,
    subscribing: ResumableFuture<Result<Messages, SourceError>>,
    deferred_naks: DeferredNaks,
}

/// How long a dropped source keeps receiving messages that the server has already dispatched to it.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// Dropped deliveries to negatively acknowledge (NAK) after unsubscribing. An earlier NAK would let the server
/// redeliver them to this source. `None` once the source is dropped.
type DeferredNaks = Arc<Mutex<Option<Vec<Acker>>>>;

type Messages = SelectAll<pull::Stream>;

#[derive(Debug)]
struct SubscriptionConfig {
    client: Client,
    group: String,
    stream: String,
    subject: String,
    is_partitioned: bool,
    ack_wait: Duration,
}

impl NatsSource {
    /// Creates a source that reads the stream `outbox` as `group`. Subscribes on the first read.
    pub fn new(client: Client, group: impl Into<String>) -> Self {
        let (stream, subject, ack_wait) =
            (DEFAULT_DESTINATION.into(), DEFAULT_DESTINATION.into(), Duration::from_secs(10));
        let config =
            SubscriptionConfig { client, group: group.into(), stream, subject, is_partitioned: true, ack_wait };
        Self {
            config,
            messages: None,
            subscribing: ResumableFuture::default(),
            deferred_naks: Arc::new(Mutex::new(Some(Vec::new()))),
        }
    }

    /// Sets the stream name and the publisher's [subject prefix](crate::NatsPublisher::subject). Both default to
    /// `outbox`.
    pub fn stream(mut self, name: impl Into<String>, subject: impl Into<String>) -> Self {
        (self.config.stream, self.config.subject) = (name.into(), subject.into());
        self.config.is_partitioned = true;
        self
    }

    /// Reads `subject`, which may contain wildcards, from `stream` instead of reading partitions. Use this for
    /// [foreign events](crate::Consumer::accept_foreign_events).
    ///
    /// Creates one durable JetStream consumer named after the group, so each subject of a stream needs its own group.
    /// The instances share up to 32 unacknowledged messages, in no particular order.
    pub fn plain_subject(mut self, stream: impl Into<String>, subject: impl Into<String>) -> Self {
        (self.config.stream, self.config.subject) = (stream.into(), subject.into());
        self.config.is_partitioned = false;
        self
    }

    /// Sets how long the server waits for an acknowledgement before redelivering, possibly to another instance.
    /// Defaults to 10 seconds.
    ///
    /// A slower handler is not interrupted. The redelivery waits for it and is then discarded as a duplicate.
    pub fn ack_wait(mut self, timeout: Duration) -> Self {
        self.config.ack_wait = timeout;
        self
    }
}

impl SubscriptionConfig {
    fn subscribe(&self) -> impl Future<Output = Result<Messages, SourceError>> + Send + use<> {
        let (context, stream) = (jetstream::new(self.client.clone()), self.stream.clone());
        let config = |name: String, filter_subject: String, max_ack_pending: i64| pull::Config {
            durable_name: Some(name),
            filter_subject,
            ack_policy: AckPolicy::Explicit,
            ack_wait: self.ack_wait,
            max_ack_pending,
            ..Default::default()
        };
        let Self { group, subject, .. } = self;
        let configs: Vec<pull::Config> = if self.is_partitioned {
            (0..PARTITIONS).map(|index| config(format!("{group}-{index}"), format!("{subject}.{index}"), 1)).collect()
        } else {
            vec![config(group.clone(), subject.clone(), PARTITIONS.into())]
        };
        async move {
            let stream = &context.get_stream(stream).await.map_err(SourceError::unavailable)?;
            Ok(select_all(try_join_all(configs.into_iter().map(|config| open_consumer(stream, config))).await?))
        }
    }
}

/// Creates or updates a durable consumer. Refuses to change its filter, because the consumer would keep its position
/// and skip the new subject's earlier messages.
async fn open_consumer(stream: &jetstream::stream::Stream, config: pull::Config) -> Result<pull::Stream, SourceError> {
    let name = config.durable_name.clone().unwrap_or_default();
    stream.get_or_create_consumer(&name, config.clone()).await.map_err(SourceError::unavailable)?;
    // Read the filter back, in case another source created the consumer at the same time.
    let existing = stream.consumer_info(name.clone()).await.map_err(SourceError::unavailable)?.config.filter_subject;
    if existing != config.filter_subject {
        return Err(SourceError::fatal(format!(
            "cannot read subject `{}`: JetStream consumer `{name}` already reads `{existing}`; use another group, or \
             delete the group's consumers to start again at the oldest message",
            config.filter_subject
        )));
    }
    let consumer: PullConsumer = stream.create_consumer(config).await.map_err(SourceError::unavailable)?;
    consumer.messages().await.map_err(SourceError::unavailable)
}

impl Source for NatsSource {
    async fn connect(&mut self) -> Result<(), SourceError> {
        if self.messages.is_none() {
            let messages = self.subscribing.resume_or_start(|| self.config.subscribe()).await;
            self.messages = Some(messages?);
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        self.connect().await?;
        let messages = self.messages.as_mut().ok_or_else(|| SourceError::unavailable("not subscribed"))?;
        let error: BoxError = match messages.next().await {
            Some(Ok(message)) => {
                let envelope = decode_message(&message);
                let handle =
                    AckHandle { acker: Some(message.split().1), deferred_naks: Arc::clone(&self.deferred_naks) };
                return Ok(Some(Incoming::new(envelope, handle)));
            }
            Some(Err(error)) => error.into(),
            None => "NATS subscription ended".into(),
        };
        self.messages = None;
        Err(SourceError::unavailable(error))
    }
}

fn decode_message(message: &Message) -> Envelope {
    let (mut attributes, mut content_type) = (BTreeMap::new(), "");
    for (name, values) in message.headers.iter().flat_map(|headers| headers.iter()) {
        let Some(value) = values.first() else { continue };
        let name: &str = name.as_ref();
        if name.eq_ignore_ascii_case("content-type") {
            content_type = value.as_str();
        } else if let Some(name) = decode::attribute_name(name) {
            attributes.insert(name, percent::decode(value.as_str()).into_owned());
        }
    }
    let location =
        message.info().map(|info| format!("nats {}/{}", info.stream, info.stream_sequence)).unwrap_or_default();
    decode::envelope(attributes, content_type, &message.payload, &location)
}

impl Drop for NatsSource {
    fn drop(&mut self) {
        let deferred_naks = self.deferred_naks.lock().unwrap_or_else(PoisonError::into_inner).take();
        let (mut deferred_naks, mut messages) = (deferred_naks.unwrap_or_default(), self.messages.take());
        let Ok(runtime) = Handle::try_current() else { return };
        runtime.spawn(async move {
            // Each acknowledgement during shutdown makes the server send the partition's next message. NAK those too,
            // so that another instance does not have to wait for `ack_wait`.
            let deadline = Instant::now() + DRAIN_TIMEOUT;
            while let Some(stream) = &mut messages
                && let Some(Some(message)) = tokio::time::timeout_at(deadline, stream.next()).await.ok()
            {
                deferred_naks.extend(message.map(|message| message.split().1));
            }
            drop(messages);
            deferred_naks.into_iter().for_each(spawn_nak);
        });
    }
}

/// Requests immediate redelivery. If the request fails, the server redelivers after `ack_wait`.
fn spawn_nak(acker: Acker) {
    if let Ok(runtime) = Handle::try_current() {
        runtime.spawn(async move { acker.ack_with(AckKind::Nak(None)).await });
    }
}

/// Acknowledges a message, or schedules a NAK if dropped, because an unacknowledged message blocks its partition.
struct AckHandle {
    acker: Option<Acker>,
    deferred_naks: DeferredNaks,
}

impl Acknowledge for AckHandle {
    fn acknowledge(mut self: Box<Self>) -> AckFuture {
        let acker = self.acker.take();
        Box::pin(async move {
            match acker {
                Some(acker) => acker.double_ack().await.map_err(SourceError::unavailable),
                None => Ok(()),
            }
        })
    }
}

impl Drop for AckHandle {
    fn drop(&mut self) {
        let Some(acker) = self.acker.take() else { return };
        match &mut *self.deferred_naks.lock().unwrap_or_else(PoisonError::into_inner) {
            Some(deferred_naks) => deferred_naks.push(acker),
            None => spawn_nak(acker),
        }
    }
}

impl fmt::Debug for NatsSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsSource").field("config", &self.config).finish_non_exhaustive()
    }
}
