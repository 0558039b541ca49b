//! Publishes to an SNS topic or an SQS queue.

use std::{collections::HashMap, error::Error, future::poll_fn, sync::Arc, task::Poll, time::Duration};

use aws_config::SdkConfig;
use aws_sdk_sns::types::PublishBatchRequestEntry;
use aws_sdk_sqs::types::SendMessageBatchRequestEntry;
use futures_util::future::BoxFuture;
use outbox_runtime::{
    BoxError, Envelope,
    event::CloudEvents,
    transport::{Destination, PublishError, Publisher},
};
use tokio::{
    sync::{Mutex, oneshot},
    time::{Instant, timeout},
};

use super::{
    batch::{ATTRIBUTE_TYPE, Batch, Batcher, MAX_BATCH_BYTES, Message},
    resource::{RequestError, Resource, TIMEOUT},
};
use crate::error::BrokerError;

/// The time after which a topic's subscriptions are checked again.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The result of each entry that a response lists, by entry ID. The ID is the entry's index.
type EntryResults = HashMap<String, Result<(), PublishError>>;

/// Publishes events to an Amazon SNS FIFO topic, or directly to an SQS FIFO queue.
///
/// Messages are [structured](CloudEvents::structured) CloudEvents. Their only message attributes are `traceparent` and
/// `tracestate`, which are omitted above 256 KiB. The message group is a hash of the ordering key. The deduplication ID
/// is [`Envelope::deduplication_id`], so AWS discards duplicates for five minutes. Concurrent publishes share a
/// request, which has up to 10 events of different aggregates.
///
/// | Failure | [`PublishError`] |
/// | --- | --- |
/// | The message is invalid, or exceeds the size limit of the topic or queue | `Rejected`, permanent |
/// | The topic has no subscription, which is checked every 10 seconds | `Unavailable` |
/// | Any other, such as throttling, expired credentials, a missing topic or an 8-second timeout | `Unavailable` |
///
/// A message's size includes the event's headers and about 500 bytes of attributes. Do not set `MaximumMessageSize`
/// below 256 KiB, which is the size of a full batch. A queue must allow messages as large as its topic does. A replay
/// publishes one event per request.
///
/// ```
/// use outbox_brokers::{AwsPublisher, BrokerError, aws_config_loader};
///
/// async fn publisher() -> Result<AwsPublisher, BrokerError> {
///     let config = aws_config_loader().load().await;
///     AwsPublisher::new(&config, "arn:aws:sns:eu-west-1:123456789012:shop.fifo")
/// }
/// ```
#[derive(Clone, Debug)]
#[doc(alias("Amazon", "SNS", "SQS"))]
pub struct AwsPublisher {
    resource: Resource,
    format: CloudEvents,
    batcher: Arc<Batcher>,
    /// The result of `Self::address`, and when it was checked.
    checked: Arc<Mutex<Option<(String, Instant)>>>,
}

impl AwsPublisher {
    /// Creates a publisher for the existing topic or queue `arn`. Does not contact AWS.
    ///
    /// # Errors
    /// Returns [`BrokerError::InvalidConfig`] unless `arn` names a FIFO topic or queue in the region of `config`, and
    /// [`BrokerError::Client`] if `config` has no behavior version.
    pub fn new(config: &SdkConfig, arn: &str) -> Result<Self, BrokerError> {
        Resource::new(config, arn).map(Self::from_resource)
    }

    pub(super) fn from_resource(resource: Resource) -> Self {
        Self { resource, format: CloudEvents::default().structured(), batcher: Arc::default(), checked: Arc::default() }
    }

    /// Sets how events are encoded. Structured mode is always used, because SQS allows only 10 message attributes.
    pub fn format(mut self, format: CloudEvents) -> Self {
        self.format = format.structured();
        self
    }

    /// Sends a batch and replies to its publishes. Dropping a reply makes its publish fail.
    fn send(&self, batch: Batch) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let (messages, mut replies) = batch.close().await;
            // The request may still be waiting for credentials or a connection, and must not send a cancelled event.
            let cancelled = poll_fn(|cx| {
                if replies.iter_mut().any(|reply| reply.poll_closed(cx).is_ready()) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            });
            let response = tokio::select! {
                biased;
                () = cancelled => return,
                response = Box::pin(self.request(&messages)) => response,
            };
            for (reply, result) in replies.into_iter().zip(split_response(&messages, response)) {
                let _ = reply.send(result);
            }
        })
    }

    async fn request(&self, messages: &[Message]) -> Result<EntryResults, BoxError> {
        let address = self.address().await?;
        if self.resource.is_topic() {
            self.send_to_topic(address, messages).await
        } else {
            self.send_to_queue(address, messages).await
        }
    }

    /// Returns the queue's URL or the topic's ARN. Fails for a topic without subscriptions, which discards messages.
    async fn address(&self) -> Result<String, BoxError> {
        let resource = &self.resource;
        let mut checked = self.checked.lock().await;
        if let Some((address, checked_at)) = checked.as_ref()
            && checked_at.elapsed() < CHECK_INTERVAL
        {
            return Ok(address.clone());
        }
        let address = if resource.is_topic() {
            if resource.subscriptions().await?.is_empty() {
                return Err(format!("the topic `{resource}` has no subscription; subscribe a queue to it").into());
            }
            resource.to_string()
        } else {
            resource.queue_url().await?
        };
        *checked = Some((address.clone(), Instant::now()));
        Ok(address)
    }

    async fn send_to_topic(&self, arn: String, messages: &[Message]) -> Result<EntryResults, BoxError> {
        let mut request = self.resource.topics.publish_batch().topic_arn(arn);
        for (index, Message { group_id, deduplication_id, body, attributes }) in messages.iter().enumerate() {
            let mut entry = PublishBatchRequestEntry::builder().id(index.to_string()).message(body);
            for (name, value) in attributes {
                let attribute = aws_sdk_sns::types::MessageAttributeValue::builder().data_type(ATTRIBUTE_TYPE);
                entry = entry.message_attributes(*name, attribute.string_value(value).build()?);
            }
            let entry = entry.message_group_id(group_id).message_deduplication_id(deduplication_id).build()?;
            request = request.publish_batch_request_entries(entry);
        }
        let response = self.resource.call("PublishBatch", request.send()).await?;
        let mut results = EntryResults::new();
        for entry in response.successful() {
            results.insert(entry.id().unwrap_or_default().to_owned(), Ok(()));
        }
        for entry in response.failed() {
            results.insert(entry.id().to_owned(), Err(entry_error(entry.code(), entry.message())));
        }
        Ok(results)
    }

    async fn send_to_queue(&self, url: String, messages: &[Message]) -> Result<EntryResults, BoxError> {
        let mut request = self.resource.queues.send_message_batch().queue_url(url);
        for (index, Message { group_id, deduplication_id, body, attributes }) in messages.iter().enumerate() {
            let mut entry = SendMessageBatchRequestEntry::builder().id(index.to_string()).message_body(body);
            for (name, value) in attributes {
                let attribute = aws_sdk_sqs::types::MessageAttributeValue::builder().data_type(ATTRIBUTE_TYPE);
                entry = entry.message_attributes(*name, attribute.string_value(value).build()?);
            }
            let entry = entry.message_group_id(group_id).message_deduplication_id(deduplication_id).build()?;
            request = request.entries(entry);
        }
        let response = self.resource.call("SendMessageBatch", request.send()).await?;
        let mut results = EntryResults::new();
        for entry in response.successful() {
            results.insert(entry.id().to_owned(), Ok(()));
        }
        for entry in response.failed() {
            results.insert(entry.id().to_owned(), Err(entry_error(entry.code(), entry.message())));
        }
        Ok(results)
    }
}

impl Publisher for AwsPublisher {
    async fn publish(&self, event: &Envelope) -> Result<(), PublishError> {
        let message = Message::new(event, &self.format)?;
        let publishing = async {
            let (reply, result) = oneshot::channel();
            if let Some(batch) = self.batcher.add(message, reply) {
                self.send(batch).await;
            }
            result.await
        };
        match timeout(TIMEOUT, publishing).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(PublishError::unavailable("another publish in the batch timed out or was cancelled")),
            Err(_) => Err(PublishError::unavailable(format!("no response from AWS within {TIMEOUT:?}"))),
        }
    }

    fn destination(&self) -> Destination {
        // The ARN includes the region and the account, so it identifies the broker.
        Destination::broker(if self.resource.is_topic() { "SNS" } else { "SQS" }, Some(&self.resource.to_string()))
            .client_timeout(TIMEOUT)
    }
}

/// Returns the result of each message.
fn split_response(messages: &[Message], response: Result<EntryResults, BoxError>) -> Vec<Result<(), PublishError>> {
    let error = match response {
        Ok(mut results) => {
            let omitted = || Err(PublishError::unavailable("the response does not list the event"));
            return (0..messages.len())
                .map(|index| results.remove(&index.to_string()).unwrap_or_else(omitted))
                .collect();
        }
        Err(error) => error,
    };
    // For a whole request, these codes can also refer to the topic or queue.
    let code = error.downcast_ref::<RequestError>().and_then(|error| error.code.as_deref());
    if code.is_some_and(is_invalid_message) && matches!(messages, [only] if only.body.len() > MAX_BATCH_BYTES) {
        return vec![Err(PublishError::rejected(error))];
    }
    let shared: Arc<dyn Error + Send + Sync> = Arc::from(error);
    messages.iter().map(|_| Err(PublishError::unavailable(Arc::clone(&shared)))).collect()
}

/// Ignores the entry's `SenderFault`, because a fault of the sender need not be one of the event.
fn entry_error(code: &str, message: Option<&str>) -> PublishError {
    let reason = format!("AWS returned `{code}` for the event: {}", message.unwrap_or("no details"));
    if is_invalid_message(code) { PublishError::rejected(reason) } else { PublishError::unavailable(reason) }
}

fn is_invalid_message(code: &str) -> bool {
    matches!(
        code.trim_start_matches("AWS.SimpleQueueService."),
        "BatchRequestTooLong"
            | "InvalidMessageContents"
            | "InvalidParameter"
            | "InvalidParameterValue"
            | "ParameterValueInvalid"
    )
}
