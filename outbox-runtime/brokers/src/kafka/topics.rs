//! Refuses compacted topics.
//!
//! [Compaction](https://kafka.apache.org/documentation/#compaction) keeps only the last message of each key. The key is
//! the aggregate's ID, so a consumer that is behind would never receive the aggregate's earlier events.
//!
//! A topic is checked before its first event. A refusal counts as an outage, which keeps the events in the outbox.
//! Later checks run in the background, and only a definite answer stops publishing.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError, Weak},
    thread,
    time::{Duration, Instant},
};

use outbox_runtime::transport::PublishError;
use rdkafka::{
    ClientConfig,
    admin::{AdminClient, AdminOptions, ResourceSpecifier},
    client::DefaultClientContext,
    error::{KafkaError, RDKafkaErrorCode},
    metadata::{MetadataPartition, MetadataTopic},
};
use tokio::{runtime::Handle, sync::watch};

/// Time after which an accepted topic is checked again.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);
/// Time between requests for a topic that the broker may still be creating.
const RETRY_DELAY: Duration = Duration::from_millis(200);

type Admin = AdminClient<DefaultClientContext>;

#[derive(Clone, Debug, thiserror::Error)]
enum TopicError {
    #[error(
        "cannot publish to topic `{topic}`: `cleanup.policy={policy}` would delete all but the last event of each \
         aggregate; set `cleanup.policy=delete`"
    )]
    Compacted { topic: String, policy: String },
    #[error("cannot look up topic `{topic}`")]
    Lookup { topic: String, source: KafkaError },
}

#[derive(Default)]
struct TopicState {
    /// The end and the result of the last check.
    checked: Option<(Instant, Result<(), TopicError>)>,
    is_checking: bool,
}

impl TopicState {
    fn is_accepted(&self) -> bool {
        matches!(self.checked, Some((_, Ok(()))))
    }

    /// Returns `false` if no check is due or one is running.
    fn begin_check(&mut self, now: Instant) -> bool {
        let is_current = matches!(self.checked, Some((at, Ok(()))) if now.duration_since(at) < CHECK_INTERVAL);
        !is_current && !std::mem::replace(&mut self.is_checking, true)
    }

    fn end_check(&mut self, now: Instant, topic: &str, policy: Result<Option<String>, KafkaError>) {
        let result = match policy {
            Ok(Some(policy)) if policy.contains("compact") => {
                // The relay does not log every error of a topic while other topics work.
                if !matches!(self.checked, Some((_, Err(TopicError::Compacted { .. })))) {
                    tracing::error!(topic, policy, "refusing a compacted Kafka topic; set `cleanup.policy=delete`");
                }
                Err(TopicError::Compacted { topic: topic.to_owned(), policy })
            }
            // A failed lookup does not interrupt publishing.
            _ if self.is_accepted() => Ok(()),
            Ok(Some(_)) => Ok(()),
            Ok(None) => {
                tracing::warn!(topic, "cannot read `cleanup.policy` of a Kafka topic; assuming that it is `delete`");
                Ok(())
            }
            Err(source) => Err(TopicError::Lookup { topic: topic.to_owned(), source }),
        };
        *self = Self { checked: Some((now, result)), is_checking: false };
    }
}

/// The topics that a publisher has used.
pub(super) struct Topics {
    config: ClientConfig,
    timeout: Duration,
    /// Shared by concurrent checks, so that it has no connections in between.
    admin: Mutex<Weak<Admin>>,
    states: Mutex<HashMap<String, watch::Sender<TopicState>>>,
}

impl Topics {
    /// Limits each check to `timeout`.
    pub(super) fn new(config: ClientConfig, timeout: Duration) -> Self {
        Self { config, timeout, admin: Mutex::default(), states: Mutex::default() }
    }

    /// Fails if `topic` is compacted or missing. Returns at once for a topic that the last check accepted. Cancel safe.
    pub(super) async fn check(&self, topic: &str) -> Result<(), PublishError> {
        let state = self.states.lock().unwrap_or_else(PoisonError::into_inner).entry(topic.into()).or_default().clone();
        if state.send_if_modified(|state| state.begin_check(Instant::now()))
            && let Err(error) = self.spawn_check(topic.to_owned(), state.clone())
        {
            state.send_modify(|state| state.end_check(Instant::now(), topic, Err(error)));
        }
        let mut state = state.subscribe();
        let state = state.wait_for(|state| state.is_accepted() || !state.is_checking).await;
        match &state.map_err(PublishError::unavailable)?.checked {
            Some((_, Err(error))) => Err(PublishError::unavailable(error.clone())),
            _ => Ok(()),
        }
    }

    /// Uses a detached thread, because the requests block and runtime shutdown would wait for `spawn_blocking`.
    fn spawn_check(&self, topic: String, state: watch::Sender<TopicState>) -> Result<(), KafkaError> {
        let runtime = Handle::try_current().map_err(|error| KafkaError::ClientCreation(error.to_string()))?;
        let deadline = Instant::now() + self.timeout;
        let admin = self.admin()?;
        let check = move || {
            let policy = runtime.block_on(cleanup_policy(&admin, &topic, deadline));
            state.send_modify(|state| state.end_check(Instant::now(), &topic, policy));
        };
        let spawned = thread::Builder::new().name("outbox-kafka-topic".into()).spawn(check);
        spawned.map(drop).map_err(|error| KafkaError::ClientCreation(error.to_string()))
    }

    fn admin(&self) -> Result<Arc<Admin>, KafkaError> {
        let mut shared = self.admin.lock().unwrap_or_else(PoisonError::into_inner);
        let admin = shared.upgrade().map_or_else(|| self.config.create().map(Arc::new), Ok)?;
        *shared = Arc::downgrade(&admin);
        Ok(admin)
    }
}

/// Returns `None` if the broker does not disclose the setting. Blocks.
async fn cleanup_policy(admin: &Admin, topic: &str, deadline: Instant) -> Result<Option<String>, KafkaError> {
    // `describe_configs` returns no entries both for a missing topic and for a missing permission.
    let broker = find_broker(admin, topic, deadline)?;
    let timeout = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
    let options = AdminOptions::new().broker_id(broker).request_timeout(Some(timeout));
    match admin.describe_configs([&ResourceSpecifier::Topic(topic)], &options).await {
        Ok(found) => Ok(found.iter().flatten().find_map(|config| config.get("cleanup.policy")?.value.clone())),
        Err(KafkaError::AdminOp(RDKafkaErrorCode::UnsupportedFeature)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns a broker that knows `topic`. Like a publish, this makes the broker create it if it is configured to. Blocks.
fn find_broker(admin: &Admin, topic: &str, deadline: Instant) -> Result<i32, KafkaError> {
    loop {
        let metadata = admin.inner().fetch_metadata(Some(topic), deadline.saturating_duration_since(Instant::now()))?;
        let found = metadata.topics().first();
        let mut leaders = found.iter().flat_map(|topic| topic.partitions()).map(MetadataPartition::leader);
        if let Some(leader) = leaders.find(|leader| *leader >= 0) {
            // The broker that replied is reachable, but has no ID if it is a bootstrap server.
            return Ok(Some(metadata.orig_broker_id()).filter(|id| *id >= 0).unwrap_or(leader));
        }
        let code = found.and_then(MetadataTopic::error).map_or(RDKafkaErrorCode::LeaderNotAvailable, Into::into);
        if code == RDKafkaErrorCode::TopicAuthorizationFailed || Instant::now() + 2 * RETRY_DELAY > deadline {
            return Err(KafkaError::MetadataFetch(code));
        }
        thread::sleep(RETRY_DELAY);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepted_topic_survives_a_failed_lookup_but_not_compaction() {
        let mut state = TopicState::default();
        let mut now = Instant::now();
        for (policy, is_accepted) in [
            (Err(KafkaError::Canceled), false),
            (Ok("delete"), true),
            (Err(KafkaError::Canceled), true),
            (Ok("compact,delete"), false),
            (Err(KafkaError::Canceled), false),
            (Ok("delete"), true),
        ] {
            assert!(state.begin_check(now));
            assert!(!state.begin_check(now), "started a second check");
            state.end_check(now, "outbox", policy.map(|policy| Some(policy.to_owned())));
            assert_eq!(state.is_accepted(), is_accepted);
            if is_accepted {
                assert!(!state.begin_check(now + CHECK_INTERVAL / 2));
                now += CHECK_INTERVAL;
            }
        }
    }
}
