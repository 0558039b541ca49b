//! Consumes from an SQS queue.

use std::{collections::VecDeque, time::Duration};

use aws_config::SdkConfig;
use aws_sdk_sqs::types::QueueAttributeName;
use outbox_runtime::transport::{ConsumerInfo, Incoming, Lag, LagFuture, Source, SourceError};
use tokio::{sync::watch, task::JoinSet};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    queue::Queue,
    receipt::Reception,
    resource::{RequestError, Resource},
};
use crate::{error::BrokerError, group::Group, resumable::ResumableFuture};

const OWNER_TAG_PREFIX: &str = "outbox-consumer-";
const AWS_MANAGED_KEY: &str = "alias/aws/sqs";
const MAX_TAG_CHARS: usize = 256;

/// Receives events from an Amazon SQS FIFO queue, which the instances of a consumer share.
///
/// For a topic `TOPIC.fifo`, the source reads the queue `TOPIC-GROUP.fifo` in the same account. It creates nothing, and
/// is unavailable until the queue exists, is subscribed to the topic and has an access policy for SNS. A
/// [group](Self::group) therefore receives the events published since its subscription was created, regardless of
/// [`ConsumerInfo::start_from`].
///
/// The queue belongs to the first consumer that connects, which adds the tag `outbox-consumer-HASH`. Any other fails
/// with [`SourceError::Fatal`]. The source logs a warning if the subscription has a filter policy or the queue has a
/// redrive policy, because both create gaps.
///
/// Acknowledged messages are deleted in the background, within about a second. If that fails, the source logs a warning
/// and SQS delivers them again.
///
/// The subscription is checked only when the source connects. An instance receives 10 events at a time, whatever its
/// consumer's `batch_size`, so add instances if the round trip to SQS limits a consumer. That does not help a single
/// aggregate or shared sequence, whose next events wait for the previous delete.
///
/// ```
/// use outbox_brokers::{BrokerError, SqsSource, aws_config::SdkConfig};
///
/// fn source(config: &SdkConfig) -> Result<SqsSource, BrokerError> {
///     // Reads `shop-billing.fifo`.
///     Ok(SqsSource::new(config, "arn:aws:sns:eu-west-1:123456789012:shop.fifo")?.group("billing"))
/// }
/// ```
#[derive(Debug)]
#[doc(alias("Amazon", "AWS", "SNS"))]
pub struct SqsSource {
    resource: Resource,
    group: Group,
    visibility_seconds: u16,
    allows_aws_managed_key: bool,
    queue: Option<Queue>,
    opening: ResumableFuture<Result<Queue, SourceError>>,
    /// At most one receive. It is a task, so that its messages stay invisible if the consumer stops reading meanwhile.
    receiving: JoinSet<Result<Vec<Incoming>, RequestError>>,
    buffer: VecDeque<Incoming>,
    /// Has one receiver for each [`Reception`] that holds messages.
    receptions: watch::Sender<()>,
}

impl SqsSource {
    /// Creates a source that connects when its consumer starts. `arn` names either the topic, or the queue to read.
    ///
    /// With the ARN of a queue, the source does not check any subscription or access policy. The credentials must be
    /// those of the queue's account, because SQS does not let other accounts access its tags.
    ///
    /// # Errors
    /// Fails like [`AwsPublisher::new`](crate::AwsPublisher::new).
    pub fn new(config: &SdkConfig, arn: &str) -> Result<Self, BrokerError> {
        Resource::new(config, arn).map(Self::from_resource)
    }

    pub(super) fn from_resource(resource: Resource) -> Self {
        Self {
            resource,
            group: Group::default(),
            visibility_seconds: 30,
            allows_aws_managed_key: false,
            queue: None,
            opening: ResumableFuture::default(),
            receiving: JoinSet::new(),
            buffer: VecDeque::new(),
            receptions: watch::Sender::new(()),
        }
    }

    /// Sets the group, which selects the queue of a topic. Defaults to the consumer's name.
    ///
    /// Connecting fails with a fatal error unless the group consists of ASCII letters, digits, `-` and `_`, and the
    /// queue's name has at most 80 characters.
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.group.explicit = Some(name.into());
        self
    }

    /// Sets how long the messages of a crashed instance stay invisible to the others. Defaults to 30 seconds, and is
    /// limited to whole seconds between one second and one hour. The queue's own setting is not used.
    ///
    /// This does not limit a handler. The timeout is extended after each third of it, which costs a request, until the
    /// delivery is acknowledged or dropped. After 12 hours, SQS delivers the message again regardless.
    ///
    /// Messages that a stopped instance had requested can also stay invisible for this long, which delays their
    /// aggregates.
    pub fn visibility_timeout(mut self, timeout: Duration) -> Self {
        self.visibility_seconds = u16::try_from(timeout.as_secs()).unwrap_or(u16::MAX).clamp(1, 3_600);
        self
    }

    /// Allows a queue that is encrypted with the AWS managed key `alias/aws/sqs`.
    ///
    /// SNS cannot use that key, and discards the queue's events. By default, connecting therefore fails with a fatal
    /// error if the source reads a topic, or a queue whose access policy names SNS. Call this to drain such a queue, or
    /// if its events have another sender.
    ///
    /// The source cannot recognize the managed key if the queue names it by its ID.
    pub fn allow_aws_managed_key(mut self) -> Self {
        self.allows_aws_managed_key = true;
        self
    }

    async fn ensure_open(&mut self) -> Result<Queue, SourceError> {
        if let Some(queue) = &self.queue {
            return Ok(queue.clone());
        }
        let start = || open(self.resource.clone(), self.group.clone(), self.allows_aws_managed_key);
        let queue = self.opening.resume_or_start(start).await?;
        self.queue = Some(queue.clone());
        Ok(queue)
    }
}

impl Source for SqsSource {
    async fn connect(&mut self, consumer: &ConsumerInfo) -> Result<(), SourceError> {
        self.group.set_consumer(consumer);
        self.ensure_open().await.map(drop)
    }

    /// SQS does not show whether messages have expired.
    fn lag(&self) -> Option<LagFuture> {
        Some(Box::pin(measure_lag(self.queue.clone()?)))
    }

    async fn next(&mut self) -> Result<Option<Incoming>, SourceError> {
        while self.buffer.is_empty() {
            if self.receiving.is_empty() {
                let queue = self.ensure_open().await?;
                let consumer = self.group.consumer().to_owned();
                let unsettled = self.receptions.clone();
                let reception = Reception { queue, consumer, visibility_seconds: self.visibility_seconds, unsettled };
                self.receiving.spawn(reception.receive());
            }
            match self.receiving.join_next().await {
                Some(Ok(Ok(deliveries))) => self.buffer.extend(deliveries),
                Some(Ok(Err(error))) => {
                    // The queue may be created again, without its tag or subscription.
                    self.queue = None;
                    return Err(SourceError::unavailable(error));
                }
                Some(Err(error)) => return Err(SourceError::unavailable(error)),
                None => {}
            }
        }
        Ok(self.buffer.pop_front())
    }

    async fn disconnect(&mut self) {
        // SQS may still answer an aborted receive, and hide those messages. A detached one releases them.
        self.receiving.detach_all();
        self.buffer.clear();
        self.receptions.closed().await;
    }
}

/// Finds, claims and checks the group's queue.
async fn open(resource: Resource, group: Group, allows_aws_managed_key: bool) -> Result<Queue, SourceError> {
    let queue = if resource.is_topic() {
        group.check_named()?;
        resource.queue_of(group.name()).map_err(SourceError::fatal)?
    } else {
        resource.clone()
    };
    let queue = Queue::open(queue).await.map_err(SourceError::unavailable)?;
    if !allows_aws_managed_key {
        check_encryption(&resource, &queue).await?;
    }
    claim(&queue, &group).await?;
    if resource.is_topic() {
        check_subscription(&resource, &queue, &group).await?;
        check_access_policy(&resource, &queue).await?;
    }
    let policies = queue.attributes(vec![QueueAttributeName::RedrivePolicy]).await.map_err(SourceError::unavailable)?;
    if policies.into_iter().any(|policy| is_set(&policy)) {
        let consumer = group.consumer();
        let arn = queue.arn();
        tracing::warn!(consumer, arn, "queue has a redrive policy, which creates gaps; remove it");
    }
    Ok(queue)
}

/// Assigns the queue to the group's consumer, or fails if it has another.
///
/// Tags cannot be written conditionally. Each consumer therefore writes its own key and then reads the others, so that
/// two consumers that start together cannot both succeed.
async fn claim(queue: &Queue, group: &Group) -> Result<(), SourceError> {
    let Some(owner) = group.owner() else { return Ok(()) };
    let key = format!("{OWNER_TAG_PREFIX}{:016x}", xxh3_64(owner.as_bytes()));
    let mut tags = queue.tags().await.map_err(SourceError::unavailable)?;
    if !tags.keys().any(|name| name.starts_with(OWNER_TAG_PREFIX)) {
        let mut value = owner;
        // A tag allows few other characters.
        value.retain(|c| c.is_ascii_alphanumeric() || " _.-".contains(c));
        value.truncate(MAX_TAG_CHARS);
        queue.tag(&key, &value).await.map_err(SourceError::unavailable)?;
        tags = queue.tags().await.map_err(SourceError::unavailable)?;
    }
    match tags.iter().find(|(name, _)| name.starts_with(OWNER_TAG_PREFIX) && **name != key) {
        Some((name, other)) => Err(group.conflict(other, &format!("remove the tag `{name}` from `{}`", queue.arn()))),
        None => Ok(()),
    }
}

async fn check_subscription(topic: &Resource, queue: &Queue, group: &Group) -> Result<(), SourceError> {
    let arn = queue.arn();
    let subscriptions = topic.subscriptions().await.map_err(SourceError::unavailable)?;
    let Some(subscription) = subscriptions.into_iter().find(|found| found.endpoint() == Some(arn.as_str())) else {
        return Err(SourceError::unavailable(format!("the queue `{arn}` is not subscribed to `{topic}`")));
    };
    let request = topic.topics.get_subscription_attributes().set_subscription_arn(subscription.subscription_arn);
    let response = topic.call("GetSubscriptionAttributes", request.send()).await.map_err(SourceError::unavailable)?;
    if response.attributes.unwrap_or_default().get("FilterPolicy").is_some_and(|policy| is_set(policy)) {
        let consumer = group.consumer();
        tracing::warn!(consumer, arn, "subscription has a filter policy, which creates gaps; remove it");
    }
    Ok(())
}

/// Fails if the queue's policy has no principal that could include SNS, which would discard the queue's messages.
///
/// Actions and conditions are not evaluated.
async fn check_access_policy(topic: &Resource, queue: &Queue) -> Result<(), SourceError> {
    let policies = queue.attributes(vec![QueueAttributeName::Policy]).await.map_err(SourceError::unavailable)?;
    if policies.iter().any(|policy| policy.contains("\"sns.") || policy.contains("\"*\"")) {
        return Ok(());
    }
    let arn = queue.arn();
    let reason = format!("`{topic}` cannot deliver to `{arn}`; allow `sns.amazonaws.com` in the queue's access policy");
    Err(SourceError::unavailable(reason))
}

/// Fails if SNS sends to the queue, but cannot use its key. The key's ID would not show that AWS manages it.
async fn check_encryption(resource: &Resource, queue: &Queue) -> Result<(), SourceError> {
    let keys = queue.attributes(vec![QueueAttributeName::KmsMasterKeyId]).await.map_err(SourceError::unavailable)?;
    // The alias can also be given as an ARN.
    if !keys.iter().any(|key| key.rsplit(':').next() == Some(AWS_MANAGED_KEY)) {
        return Ok(());
    }
    if !resource.is_topic() {
        let policies = queue.attributes(vec![QueueAttributeName::Policy]).await.map_err(SourceError::unavailable)?;
        if !policies.iter().any(|policy| policy.contains("\"sns.") || policy.contains(":sns:")) {
            return Ok(());
        }
    }
    Err(SourceError::fatal(format!(
        "SNS discards the events for `{}`, because it cannot use the key `{AWS_MANAGED_KEY}`; encrypt the queue with \
         SSE-SQS or your own KMS key, or call `SqsSource::allow_aws_managed_key`",
        queue.arn()
    )))
}

fn is_set(policy: &str) -> bool {
    !matches!(policy.trim(), "" | "{}")
}

async fn measure_lag(queue: Queue) -> Result<Lag, SourceError> {
    let names = vec![
        QueueAttributeName::ApproximateNumberOfMessages,
        QueueAttributeName::ApproximateNumberOfMessagesDelayed,
        QueueAttributeName::ApproximateNumberOfMessagesNotVisible,
    ];
    let mut events = 0;
    for count in queue.attributes(names).await.map_err(SourceError::unavailable)? {
        events += count.parse::<u64>().map_err(SourceError::unavailable)?;
    }
    Ok(Lag::new(events, false))
}
