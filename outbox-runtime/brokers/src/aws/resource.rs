//! A topic or queue, and the clients that access it.

use std::{
    error::Error,
    fmt,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use aws_config::{SdkConfig, timeout::TimeoutConfig};
use aws_sdk_sns::types::Subscription;
use aws_sdk_sqs::error::ProvideErrorMetadata;
use futures_util::future::BoxFuture;
use outbox_runtime::BoxError;

use crate::error::BrokerError;

/// Includes the SDK's retries. Must be shorter than the relay's default publish timeout of 10 seconds.
pub(super) const TIMEOUT: Duration = Duration::from_secs(8);
/// The longest time for which SQS lets a receive wait.
pub(super) const LONG_POLL_SECONDS: i32 = 20;
const LONG_POLL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_QUEUE_NAME: usize = 80;

/// A FIFO topic or queue. Displayed as its ARN.
#[derive(Clone)]
pub(super) struct Resource {
    pub(super) topics: aws_sdk_sns::Client,
    pub(super) queues: aws_sdk_sqs::Client,
    /// Like `queues`, with a timeout that allows for long polling.
    pub(super) polling: aws_sdk_sqs::Client,
    is_topic: bool,
    partition: String,
    region: String,
    account: String,
    /// The name without `.fifo`.
    stem: String,
    /// The last result of [`Self::subscriptions`].
    known_subscriptions: Arc<Mutex<Option<Vec<Subscription>>>>,
}

#[derive(Debug, thiserror::Error)]
#[error("`{operation}` failed for `{arn}`")]
pub(super) struct RequestError {
    operation: &'static str,
    arn: String,
    /// The error code, if AWS responded with one.
    pub(super) code: Option<String>,
    #[source]
    source: BoxError,
}

impl Resource {
    pub(super) fn new(config: &SdkConfig, arn: &str) -> Result<Self, BrokerError> {
        let invalid = |reason| BrokerError::InvalidConfig { name: "arn", value: arn.to_owned(), reason };
        let parts: Vec<&str> = arn.split(':').collect();
        let &["arn", partition, service @ ("sns" | "sqs"), region, account, name] = parts.as_slice() else {
            return Err(invalid("expected the ARN of an SNS topic or an SQS queue"));
        };
        let Some(stem) = name.strip_suffix(".fifo") else {
            return Err(invalid("standard topics and queues reorder events; use one whose name ends with `.fifo`"));
        };
        // A queue is looked up by name, which could find a different one in another region.
        if config.region().is_none_or(|configured| configured.to_string() != region) {
            return Err(invalid("the SDK is not configured for this region; set `AWS_REGION`"));
        }
        // The clients would panic.
        if config.behavior_version().is_none() {
            let source = "the SDK's configuration has no behavior version; create it with `aws_config_loader`".into();
            return Err(BrokerError::Client { source });
        }
        let topics = aws_sdk_sns::config::Builder::from(config).timeout_config(timeouts(TIMEOUT)).build();
        let queues = aws_sdk_sqs::config::Builder::from(config).timeout_config(timeouts(TIMEOUT)).build();
        let polling = aws_sdk_sqs::config::Builder::from(config).timeout_config(timeouts(LONG_POLL_TIMEOUT)).build();
        Ok(Self {
            topics: aws_sdk_sns::Client::from_conf(topics),
            queues: aws_sdk_sqs::Client::from_conf(queues),
            polling: aws_sdk_sqs::Client::from_conf(polling),
            is_topic: service == "sns",
            partition: partition.to_owned(),
            region: region.to_owned(),
            account: account.to_owned(),
            stem: stem.to_owned(),
            known_subscriptions: Arc::default(),
        })
    }

    pub(super) fn is_topic(&self) -> bool {
        self.is_topic
    }

    pub(super) fn name(&self) -> String {
        format!("{}.fifo", self.stem)
    }

    /// Returns the queue through which `group` reads this topic.
    pub(super) fn queue_of(&self, group: &str) -> Result<Self, BrokerError> {
        let queue = Self { is_topic: false, stem: format!("{}-{group}", self.stem), ..self.clone() };
        let has_valid_characters = group.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_'));
        if has_valid_characters && queue.name().len() <= MAX_QUEUE_NAME {
            return Ok(queue);
        }
        let reason = "the queue name `TOPIC-GROUP.fifo` allows only letters, digits, `-` and `_`, and 80 characters";
        Err(BrokerError::InvalidConfig { name: "group", value: group.to_owned(), reason })
    }

    /// Boxes the SDK's large future, and adds the operation and the ARN to its error.
    pub(super) fn call<T, E>(
        &self,
        operation: &'static str,
        request: impl Future<Output = Result<T, E>> + Send + 'static,
    ) -> BoxFuture<'static, Result<T, RequestError>>
    where
        T: Send + 'static,
        E: ProvideErrorMetadata + Error + Send + Sync + 'static,
    {
        let arn = self.to_string();
        let request = Box::pin(request);
        Box::pin(async move {
            request.await.map_err(|error| {
                let code = error.code().map(str::to_owned);
                let source: BoxError = if let Some(code) = &code {
                    // The further lines of a signature error quote the request's headers, including the session token.
                    let summary = error.message().and_then(|message| message.lines().next()).unwrap_or("no details");
                    format!("AWS returned `{code}`: {summary}").into()
                } else {
                    Box::new(error)
                };
                RequestError { operation, arn, code, source }
            })
        })
    }

    pub(super) async fn queue_url(&self) -> Result<String, BoxError> {
        let request = self.queues.get_queue_url().queue_name(self.name()).queue_owner_aws_account_id(&self.account);
        let url = self.call("GetQueueUrl", request.send()).await?.queue_url;
        url.ok_or_else(|| format!("SQS returned no URL for `{self}`").into())
    }

    /// Returns the topic's confirmed subscriptions, or the previous result if the request is throttled.
    ///
    /// All clients of an account share a quota of 30 of these requests per second.
    pub(super) async fn subscriptions(&self) -> Result<Vec<Subscription>, RequestError> {
        let pages = self.topics.list_subscriptions_by_topic().topic_arn(self.to_string()).into_paginator();
        let listed = self.call("ListSubscriptionsByTopic", pages.items().send().try_collect()).await;
        let mut known = self.known_subscriptions.lock().unwrap_or_else(PoisonError::into_inner);
        let mut subscriptions = match listed {
            // SNS uses `Throttling`, `Throttled` and their variants.
            Err(error) if error.code.as_deref().is_some_and(|code| code.starts_with("Throttl")) => {
                return known.clone().ok_or(error);
            }
            listed => listed?,
        };
        // The others have a placeholder such as `PendingConfirmation`.
        subscriptions.retain(|subscription| subscription.subscription_arn().is_some_and(|arn| arn.starts_with("arn:")));
        *known = Some(subscriptions.clone());
        Ok(subscriptions)
    }
}

/// Replaces the application's request timeouts, which could interrupt a long poll.
fn timeouts(limit: Duration) -> TimeoutConfig {
    TimeoutConfig::builder().operation_timeout(limit).disable_operation_attempt_timeout().disable_read_timeout().build()
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { partition, region, account, stem, .. } = self;
        let service = if self.is_topic { "sns" } else { "sqs" };
        write!(f, "arn:{partition}:{service}:{region}:{account}:{stem}.fifo")
    }
}

impl fmt::Debug for Resource {
    /// Omits the clients, whose configuration may contain credentials.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
