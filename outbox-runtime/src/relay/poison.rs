//! What becomes of an event that the broker refuses.

use std::{fmt, sync::Arc, time::Duration};

use uuid::Uuid;

use crate::{
    backoff::RetryPolicy,
    event::{Envelope, SKIPPED_EVENT},
    store::outbox::holds::HoldState,
    transport::PublishError,
};

/// What a relay does with an event that was rejected as often as allowed, or for good.
///
/// Until then, and after it under every policy but [`Skip`](Self::Skip), the later events of its aggregate wait.
///
/// ```
/// use outbox_runtime::{LocalBus, PoisonPolicy, Relay};
///
/// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::RelayError> {
/// let relay = Relay::builder(db, bus).poison(PoisonPolicy::RetryForever).start().await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum PoisonPolicy {
    /// It waits for a repair: see [`admin::quarantine`](crate::admin::quarantine).
    #[default]
    Quarantine,
    /// It is tried on and on. The waits grow to the longest and stay there.
    RetryForever,
    /// A marker of type [`SKIPPED_EVENT`](crate::SKIPPED_EVENT) with its id, sequence and the reason is published in
    /// its place, and its aggregate goes on. The log keeps the event, `outbox_audit` says who skipped it and why.
    Skip,
}

/// An event that was quarantined, as [`RelayBuilder::on_quarantine`](crate::RelayBuilder::on_quarantine) is told.
///
/// ```
/// fn alarm(event: &outbox_runtime::Quarantined) -> String {
///     format!("{} of {} {}: {}", event.event_type, event.aggregate_type, event.aggregate_id, event.error)
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Quarantined {
    /// The event.
    pub event_id: Uuid,
    /// Its wire name.
    pub event_type: String,
    /// Its aggregate's type.
    pub aggregate_type: String,
    /// Its aggregate's id.
    pub aggregate_id: String,
    /// Its place in its aggregate.
    pub aggregate_sequence: i64,
    /// How often it was tried.
    pub attempts: u32,
    /// What the publisher said last, with its causes.
    pub error: String,
}

/// Called for each quarantined event.
#[derive(Clone)]
pub(super) struct Listener(pub(super) Arc<dyn Fn(&Quarantined) + Send + Sync>);

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Listener")
    }
}

/// What is to be done with a rejected event.
#[derive(Debug)]
pub(super) struct Sentence {
    pub(super) state: HoldState,
    pub(super) attempts: u32,
    pub(super) retry_after: Option<Duration>,
    /// The marker to publish in its place.
    pub(super) skip: Option<serde_json::Value>,
}

/// A broker that asks for more is asked again after this.
const LONGEST_ASKED: Duration = Duration::from_hours(24);

/// Judges the failed attempt number `attempt` at an event.
pub(super) fn judge(
    policy: PoisonPolicy,
    retries: &RetryPolicy,
    envelope: &Envelope,
    attempt: u32,
    error: &PublishError,
    reason: &str,
) -> Sentence {
    let (is_retryable, asked) = match error {
        PublishError::Rejected { retryable, retry_after, .. } => (*retryable, *retry_after),
        PublishError::Unavailable { .. } => (true, None),
    };
    let delay = if policy == PoisonPolicy::RetryForever {
        Some(retries.delay_forever(attempt))
    } else {
        is_retryable.then(|| retries.delay_after(attempt)).flatten()
    };
    if let Some(delay) = delay {
        let retry_after = Some(asked.map_or(delay, |asked| asked.clamp(Duration::from_millis(1), LONGEST_ASKED)));
        return Sentence { state: HoldState::Retrying, attempts: attempt, retry_after, skip: None };
    }
    // A marker that is refused as well would be skipped for ever.
    if policy == PoisonPolicy::Skip && envelope.event_type != SKIPPED_EVENT {
        let skip = Some(envelope.skipped(reason));
        return Sentence { state: HoldState::Retrying, attempts: 0, retry_after: Some(Duration::ZERO), skip };
    }
    Sentence { state: HoldState::Quarantined, attempts: attempt, retry_after: None, skip: None }
}
