//! Consumes from NATS JetStream.

use std::{
    collections::BTreeMap,
    fmt, mem,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use async_nats::{
    Client,
    datetime::parse_rfc3339,
    jetstream::{
        self, AckKind, Message,
        consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull},
        message::Acker,
    },
};
use futures_util::{
    future::{BoxFuture, join_all, try_join_all},
    stream::{SelectAll, Stream, StreamExt as _},
};
use outbox_runtime::{
    BoxError, Envelope,
    transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError, StartFrom, decode_message},
};
use tokio::{
    runtime::Handle,
    sync::watch,
    task::{JoinHandle, coop::unconstrained},
    time::{Instant, timeout, timeout_at},
};

use super::{
    history::{DeliveryState, History, MessageId},
    members::{self, Assignment, HEARTBEAT_INTERVAL, IdleTicks},
    stream::LazyStream,
};
use crate::{
    address::DEFAULT_DESTINATION, attribute::attribute_name, group::Group, partition::PARTITIONS, percent,
    resumable::ResumableFuture, trace::ReceivedTrace,
};

/// Receives events from a JetStream stream. The instances of a consumer form a [group](Self::group) and share the
/// events.
///
/// Creates one durable JetStream consumer per [partition](crate::partition_of), named `GROUP-0` to `GROUP-31`. If an
/// instance crashes, its messages are redelivered after [`ack_wait`](Self::ack_wait).
///
/// For an ordered consumer that does not join mid-stream, each partition has up to 16
/// unacknowledged messages, or 32 with batching. The instances divide the partitions among themselves, which requires
/// permission to publish and subscribe to `_OUTBOX.members.STREAM.GROUP`. After a crash or a rebalance, an event can
/// overtake a predecessor that awaits redelivery, and is parked until then. For all other consumers, each partition has
/// one unacknowledged message, so events never overtake each other.
///
/// A new group starts at the consumer's [`StartFrom`]. Limits on the stream's age, length or size can delete unread
/// events; interest and work-queue retention wait for acknowledgement.
///
/// A lost group resumes at [`ConsumerInfo::started_at`].
///
/// Reading fails with [`SourceError::Fatal`] if the group already exists with a different subject.
///
/// ```
/// use outbox_brokers::{NatsSource, async_nats};
/// use outbox_runtime::BoxError;
///
/// async fn source() -> Result<NatsSource, BoxError> {
///     Ok(NatsSource::new(async_nats::connect("127.0.0.1:4222").await?))
/// }
/// ```
#[doc(alias = "JetStream")]
pub struct NatsSource {
    config: SubscriptionConfig,
    subscription: Option<Subscription>,
    subscribing: ResumableFuture<Result<Subscription, SourceError>>,
    deferred_naks: DeferredNaks,
}

/// Starts the description of a JetStream consumer, which names the owner of its group.
const OWNER_PREFIX: &str = "outbox consumer ";

/// How long a released partition is still read. The server sends the next message shortly after an acknowledgement.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);
/// How long releasing partitions waits for an unresponsive server.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// Dropped deliveries to negatively acknowledge (NAK) after unsubscribing. An earlier NAK would let the server
/// redeliver them to this source. `None` once the source has unsubscribed.
type DeferredNaks = Arc<Mutex<Option<Vec<Acker>>>>;

type Messages = SelectAll<PartitionMessages>;

struct PartitionMessages {
    partition: usize,
    consumer: PullConsumer,
    messages: pull::Stream,
    /// Whether `messages` has been polled, which sends its first request.
    is_pulling: bool,
}

impl Stream for PartitionMessages {
    type Item = <pull::Stream as Stream>::Item;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.is_pulling = true;
        self.messages.poll_next_unpin(context)
    }
}

struct Subscription {
    client: Client,
    consumers: Vec<PullConsumer>,
    messages: Messages,
    /// Closed if this instance reads all consumers.
    assignment: watch::Receiver<Assignment>,
    max_bytes: usize,
    /// Ends with the subscription, because a JetStream consumer that was created again must start over.
    history: Arc<History>,
}

impl Subscription {
    /// Releases the partitions that left the assignment, and starts reading those that joined it.
    ///
    /// The other partitions stay subscribed, because a message that is sent while unsubscribing waits for `ack_wait`.
    async fn rebalance(mut self) -> Result<Self, SourceError> {
        let assignment = *self.assignment.borrow_and_update();
        let (kept, revoked) = self.messages.into_iter().partition(|open| assignment.contains(open.partition));
        self.messages = kept;
        let prefetched = unsubscribe(revoked).await;
        nak_all(&self.client, prefetched).await;
        for (partition, consumer) in self.consumers.iter().enumerate() {
            if assignment.contains(partition) && !self.messages.iter().any(|open| open.partition == partition) {
                let pull = consumer.stream().max_messages_per_batch(200).max_bytes_per_batch(self.max_bytes);
                let messages = pull.heartbeat(Duration::from_secs(15)).messages().await;
                let messages = messages.map_err(SourceError::unavailable)?;
                self.messages.push(PartitionMessages {
                    partition,
                    consumer: consumer.clone(),
                    messages,
                    is_pulling: false,
                });
            }
        }
        Ok(self)
    }
}

#[derive(Clone, Debug)]
struct SubscriptionConfig {
    client: Client,
    group: Group,
    stream: String,
    subject: String,
    is_partitioned: bool,
    allows_reordering: bool,
    start_from: StartFrom,
    ack_wait: Duration,
    idle: IdleTicks,
    lazy_stream: Option<Arc<LazyStream>>,
}

impl NatsSource {
    /// Creates a source that reads the stream `outbox`. Subscribes when its consumer starts.
    pub fn new(client: Client) -> Self {
        let stream = DEFAULT_DESTINATION.into();
        let subject = DEFAULT_DESTINATION.into();
        let ack_wait = Duration::from_secs(10);
        let config = SubscriptionConfig {
            client,
            group: Group::default(),
            stream,
            subject,
            is_partitioned: true,
            allows_reordering: false,
            start_from: StartFrom::Beginning,
            ack_wait,
            idle: IdleTicks::default(),
            lazy_stream: None,
        };
        Self {
            config,
            subscription: None,
            subscribing: ResumableFuture::default(),
            deferred_naks: Arc::new(Mutex::new(Some(Vec::new()))),
        }
    }

    /// Sets the group. Defaults to the consumer's name, and cannot contain whitespace, `.`, `*`, `>` or slashes.
    ///
    /// The group belongs to the first consumer that connects to it. Any other fails with [`SourceError::Fatal`].
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.config.group.explicit = Some(name.into());
        self
    }

    /// Sets the stream name and the publisher's [subject prefix](crate::NatsPublisher::subject). Both default to
    /// `outbox`.
    pub fn stream(mut self, name: impl Into<String>, subject: impl Into<String>) -> Self {
        (self.config.stream, self.config.subject) = (name.into(), subject.into());
        self.config.is_partitioned = true;
        self
    }

    /// Reads `subject`, which may contain wildcards, from `stream` instead of reading partitions. Use this for
    /// foreign events (see `ConsumerBuilder::accept_foreign_events`).
    ///
    /// Creates one durable JetStream consumer named after the group, so each subject of a stream needs its own group.
    /// The instances share up to 32 unacknowledged messages, in no particular order.
    pub fn plain_subject(mut self, stream: impl Into<String>, subject: impl Into<String>) -> Self {
        (self.config.stream, self.config.subject) = (stream.into(), subject.into());
        self.config.is_partitioned = false;
        self
    }

    /// Sets how long the server waits for an acknowledgement before redelivering, possibly to another instance.
    /// Defaults to 10 seconds, and is capped at one day.
    ///
    /// A slower handler is not interrupted. Its source ignores the redelivery, and another instance discards it as a
    /// duplicate.
    pub fn ack_wait(mut self, timeout: Duration) -> Self {
        self.config.ack_wait = timeout.min(Duration::from_hours(24));
        self
    }

    pub(super) fn creating(mut self, stream: Option<Arc<LazyStream>>) -> Self {
        self.config.lazy_stream = stream;
        self
    }

    async fn ensure_subscribed(&mut self) -> Result<(), SourceError> {
        if self.subscription.is_none() {
            let subscription = self.subscribing.resume_or_start(|| self.config.clone().subscribe()).await;
            self.subscription = Some(subscription?);
            // If the server loses the group, its replacement must not skip the events published in the meantime.
            self.config.start_from = StartFrom::Beginning;
        }
        Ok(())
    }

    /// Leaves the group and returns the unprocessed messages to the server, in a task that survives cancellation.
    fn release(&mut self) -> Option<JoinHandle<()>> {
        let client = self.config.client.clone();
        let subscription = self.subscription.take();
        let deferred_naks = mem::replace(&mut self.deferred_naks, Arc::new(Mutex::new(Some(Vec::new()))));
        self.subscribing = ResumableFuture::default();
        Some(Handle::try_current().ok()?.spawn(async move {
            let (messages, _membership) = subscription.map(|open| (open.messages, open.assignment)).unzip();
            let prefetched = unsubscribe(messages.unwrap_or_default()).await;
            let dropped = deferred_naks.lock().unwrap_or_else(PoisonError::into_inner).take();
            let mut unprocessed = dropped.unwrap_or_default();
            unprocessed.extend(prefetched);
            nak_all(&client, unprocessed).await;
        }))
    }
}

impl SubscriptionConfig {
    async fn subscribe(self) -> Result<Subscription, SourceError> {
        self.group.check_named()?;
        if self.group.name().contains(|c: char| c.is_whitespace() || c.is_control() || ".*>/\\".contains(c)) {
            return Err(SourceError::fatal(format!(
                "invalid NATS group `{}`; set `NatsSource::group` to a name without whitespace, `.`, `*`, `>` or \
                 slashes",
                self.group
            )));
        }
        if let Some(stream) = &self.lazy_stream {
            stream.ensure_exists(&self.client).await.map_err(SourceError::unavailable)?;
        }
        let Self { client, group, stream, subject, .. } = &self;
        let opened = &jetstream::new(client.clone()).get_stream(stream).await.map_err(SourceError::unavailable)?;
        let deliver_policy = match self.group.started_at() {
            _ if self.start_from == StartFrom::Now => DeliverPolicy::New,
            // Reading older messages is only slower.
            Some(at) => policy_since(opened, at).await.unwrap_or(DeliverPolicy::All),
            None => DeliverPolicy::All,
        };
        let config = |name: String, filter_subject: String, max_ack_pending: i64| pull::Config {
            durable_name: Some(name),
            description: self.group.owner().map(|owner| format!("{OWNER_PREFIX}{owner}")),
            filter_subject,
            deliver_policy,
            ack_policy: AckPolicy::Explicit,
            ack_wait: self.ack_wait,
            max_ack_pending,
            ..Default::default()
        };
        let is_divided = self.is_partitioned && self.allows_reordering;
        let configs: Vec<pull::Config> = if self.is_partitioned {
            let in_flight = if is_divided { i64::from(group.in_flight_per_partition()) } else { 1 };
            (0..PARTITIONS)
                .map(|index| config(format!("{group}-{index}"), format!("{subject}.{index}"), in_flight))
                .collect()
        } else {
            vec![config(group.to_string(), subject.clone(), PARTITIONS.into())]
        };
        let consumers = try_join_all(configs.into_iter().map(|config| open_consumer(opened, group, config))).await?;
        let assignment = if is_divided {
            let joining = members::join(client.clone(), format!("_OUTBOX.members.{stream}.{group}"), self.idle.clone());
            joining.await.map_err(SourceError::unavailable)?
        } else {
            watch::channel(Assignment::ALL).1
        };
        // Creating a consumer also updates it, so another source that started at the same time may have replaced it.
        if let Some(first) = consumers.first().map(PullConsumer::cached_info) {
            let current = opened.consumer_info(first.name.clone()).await.map_err(SourceError::unavailable)?;
            check_owner(group, first.config.description.as_deref(), current.config.description.as_deref())?;
        }
        // Limits the prefetch buffer of each partition. The client asks for more once half of it is used, and the other
        // half must fit any message.
        let max_bytes = client.server_info().max_payload.saturating_add(64 << 10).saturating_mul(2);
        Subscription {
            client: client.clone(),
            consumers,
            messages: SelectAll::new(),
            assignment,
            max_bytes,
            history: Arc::default(),
        }
        .rebalance()
        .await
    }
}

/// Measures the lag of the group that `consumers` belong to.
async fn measure_lag(config: SubscriptionConfig, consumers: Vec<PullConsumer>) -> Result<Lag, SourceError> {
    // Read the stream first, so that a message that is delivered and then deleted does not look lost.
    let context = jetstream::new(config.client.clone());
    let stream = context.get_stream(&config.stream).await.map_err(SourceError::unavailable)?;
    let requests: Vec<_> = consumers.iter().map(PullConsumer::get_info).collect();
    let infos = try_join_all(requests).await.map_err(SourceError::unavailable)?;
    let events: u64 = infos.iter().map(|info| info.num_pending + info.num_ack_pending as u64).sum();
    // A partition without recent messages has an old position, so only the newest position is conclusive. The deleted
    // messages after it are the group's unless the stream has other subjects.
    let delivered = infos.iter().map(|info| info.delivered.stream_sequence).max().unwrap_or(0);
    let subject = &config.subject;
    let own = if config.is_partitioned {
        vec![format!("{subject}.*"), format!("{subject}.>")]
    } else {
        vec![subject.clone()]
    };
    let info = stream.cached_info();
    let is_exclusive =
        !info.config.subjects.is_empty() && info.config.subjects.iter().all(|subject| own.contains(subject));
    let mut lag = Lag::new(events, is_exclusive && info.state.first_sequence > delivered + 1);
    let end = info.state.last_sequence;
    for partition in &infos {
        let is_drained = partition.num_pending == 0 && partition.num_ack_pending == 0;
        let acknowledged = if is_drained { end } else { partition.ack_floor.stream_sequence.min(end) };
        lag = lag.with_partition(partition.name.as_str(), u128::from(acknowledged)..u128::from(end));
    }
    Ok(lag)
}

/// Creates or updates a durable consumer. Refuses to change its filter, because the consumer would keep its position
/// and skip the new subject's earlier messages.
async fn open_consumer(
    stream: &jetstream::stream::Stream,
    group: &Group,
    mut config: pull::Config,
) -> Result<PullConsumer, SourceError> {
    let name = config.durable_name.clone().unwrap_or_default();
    stream.get_or_create_consumer(&name, config.clone()).await.map_err(SourceError::unavailable)?;
    // Read the filter back, in case another source created the consumer at the same time.
    let existing = stream.consumer_info(name.clone()).await.map_err(SourceError::unavailable)?.config;
    check_owner(group, config.description.as_deref(), existing.description.as_deref())?;
    config.description = config.description.or(existing.description);
    // The server refuses to change the starting point of an existing consumer.
    config.deliver_policy = existing.deliver_policy;
    let existing = existing.filter_subject;
    if existing != config.filter_subject {
        return Err(SourceError::fatal(format!(
            "cannot read subject `{}`: JetStream consumer `{name}` already reads `{existing}`; use another group, or \
             delete the group's consumers to start again",
            config.filter_subject
        )));
    }
    stream.create_consumer(config).await.map_err(SourceError::unavailable)
}

/// Converts a time to a sequence, because servers such as 2.9.10 cannot update a consumer that began at a time.
fn policy_since(
    stream: &jetstream::stream::Stream,
    at: chrono::DateTime<chrono::Utc>,
) -> BoxFuture<'_, Option<DeliverPolicy>> {
    Box::pin(async move {
        let deliver_policy = DeliverPolicy::ByStartTime { start_time: parse_rfc3339(&at.to_rfc3339()).ok()? };
        let probe = stream.create_consumer(pull::Config { deliver_policy, ..Default::default() }).await.ok()?;
        let _ = stream.delete_consumer(&probe.cached_info().name).await;
        Some(DeliverPolicy::ByStartSequence { start_sequence: probe.cached_info().delivered.stream_sequence + 1 })
    })
}

/// Fails if the description of a JetStream consumer names another owner.
fn check_owner(group: &Group, ours: Option<&str>, existing: Option<&str>) -> Result<(), SourceError> {
    match existing.filter(|existing| existing.starts_with(OWNER_PREFIX)) {
        Some(owner) if ours.is_some_and(|ours| ours != owner) => {
            Err(group.conflict(owner, "delete the group's JetStream consumers"))
        }
        _ => Ok(()),
    }
}

impl Source for NatsSource {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        if self.config.allows_reordering && !consumer.allows_reordering {
            // A cancelled call would otherwise resume with its old settings.
            self.disconnect().await;
        }
        self.config.group.set_consumer(consumer);
        self.config.allows_reordering = consumer.allows_reordering;
        self.config.start_from = crate::group::start_of(consumer);
        self.ensure_subscribed().await
    }

    fn lag(&self) -> Option<LagFuture> {
        let consumers = self.subscription.as_ref()?.consumers.clone();
        Some(Box::pin(measure_lag(self.config.clone(), consumers)))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        loop {
            self.config.idle.reset();
            self.ensure_subscribed().await?;
            let Some(Subscription { messages, assignment, history, .. }) = &mut self.subscription else { continue };
            // With more instances than partitions, some have nothing to read.
            let is_idle = messages.is_empty();
            let received = tokio::select! {
                biased;
                Ok(()) = assignment.changed() => {
                    if let Some(subscription) = self.subscription.take() {
                        self.subscription = Some(self.subscribing.resume_or_start(|| subscription.rebalance()).await?);
                    }
                    continue;
                }
                received = messages.next(), if !is_idle => received,
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => continue,
            };
            let error: BoxError = match received {
                Some(Ok(message)) => {
                    let info = message.info().ok();
                    let id = info.as_ref().map(MessageId::from);
                    let is_redelivery = info.is_some_and(|info| info.delivered > 1);
                    match id.filter(|_| is_redelivery).and_then(|id| history.get(id)) {
                        Some(DeliveryState::Processing) => continue,
                        Some(DeliveryState::Acknowledged) => {
                            // The first acknowledgement may have been lost. If this one is too, another copy follows.
                            let _ = message.ack().await;
                            continue;
                        }
                        Some(DeliveryState::Abandoned) | None => {}
                    }
                    let envelope = to_envelope(&message);
                    let handle = AckHandle {
                        acker: Some(message.split().1),
                        deferred_naks: Arc::clone(&self.deferred_naks),
                        id,
                        history: Arc::clone(history),
                    };
                    handle.record(DeliveryState::Processing);
                    return Ok(Some(Incoming::new(envelope, move || handle.acknowledge())));
                }
                Some(Err(error)) => error.into(),
                None => "NATS subscription ended".into(),
            };
            self.subscription = None;
            return Err(SourceError::unavailable(error));
        }
    }

    async fn disconnect(&mut self) {
        if let Some(releasing) = self.release() {
            let _ = releasing.await;
        }
    }
}

fn to_envelope(message: &Message) -> Envelope {
    let mut attributes = BTreeMap::new();
    let mut content_type = "";
    let mut trace = ReceivedTrace::default();
    for (name, values) in message.headers.iter().flat_map(|headers| headers.iter()) {
        let Some(value) = values.first() else { continue };
        let name: &str = name.as_ref();
        trace.read(name, value.as_str().as_bytes());
        if name.eq_ignore_ascii_case("content-type") {
            content_type = value.as_str();
        } else if let Some(name) = attribute_name(name) {
            attributes.insert(name, percent::decode(value.as_str()).into_owned());
        }
    }
    let location =
        message.info().map(|info| format!("nats {}/{}", info.stream, info.stream_sequence)).unwrap_or_default();
    trace.add_to(decode_message(attributes, content_type, &message.payload, &location))
}

impl Drop for NatsSource {
    fn drop(&mut self) {
        drop(self.release());
    }
}

/// Stops reading, and returns the messages that the server has already sent.
///
/// The client discards a message that arrives after unsubscribing, which then waits for `ack_wait`.
async fn unsubscribe(messages: Messages) -> Vec<Acker> {
    // Polling an unused subscription would request messages.
    let mut messages: Messages = messages.into_iter().filter(|open| open.is_pulling).collect();
    // The response follows the messages that are in transit, however slow the server or this process is.
    let consumers: Vec<_> = messages.iter().map(|open| open.consumer.clone()).collect();
    if let Some(consumer) = consumers.first() {
        let _ = timeout(RELEASE_TIMEOUT, consumer.get_info()).await;
    }
    let mut prefetched = Vec::new();
    let deadline = Instant::now() + DRAIN_TIMEOUT;
    // Tokio's cooperative budget could otherwise hide buffered messages after the deadline.
    while let Ok(Some(message)) = timeout_at(deadline, unconstrained(messages.next())).await {
        prefetched.extend(message.map(|message| message.split().1));
    }
    drop(messages);
    // These requests make the server forget our pull requests. NATS 2.9 delays a redelivery until `ack_wait` if the
    // only pull request that it finds has no subscriber.
    let _ = timeout(RELEASE_TIMEOUT, join_all(consumers.iter().map(PullConsumer::get_info))).await;
    prefetched
}

/// Requests the redelivery of `unprocessed`. The requests follow earlier unsubscriptions on the same connection.
async fn nak_all(client: &Client, unprocessed: Vec<Acker>) {
    if unprocessed.is_empty() {
        return;
    }
    for acker in unprocessed {
        let _ = acker.ack_with(AckKind::Nak(None)).await;
    }
    // Dropping the last handle of a client discards its unsent requests.
    let _ = timeout(RELEASE_TIMEOUT, client.flush()).await;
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
    id: Option<MessageId>,
    history: Arc<History>,
}

impl AckHandle {
    fn record(&self, progress: DeliveryState) {
        if let Some(id) = self.id {
            self.history.set(id, progress);
        }
    }

    fn acknowledge(mut self) -> impl Future<Output = Result<(), SourceError>> {
        self.record(DeliveryState::Acknowledged);
        let acker = self.acker.take();
        async move {
            match acker {
                Some(acker) => acker.double_ack().await.map_err(SourceError::unavailable),
                None => Ok(()),
            }
        }
    }
}

impl Drop for AckHandle {
    fn drop(&mut self) {
        let Some(acker) = self.acker.take() else { return };
        self.record(DeliveryState::Abandoned);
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
