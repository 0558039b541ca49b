//! Decides how to hold an event that cannot be published now.

use std::time::Duration;

use serde::Deserialize;

use crate::{
    backoff::RetryPolicy,
    event::{Envelope, SKIPPED_EVENT},
    store::outbox::holds::HoldState,
    transport::PublishError,
};

/// Caps a retry delay requested by the broker.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(24);

/// How a relay handles an event that is rejected permanently or has exhausted its retries.
///
/// Later events of the same aggregate wait until the event is published or skipped. Other aggregates are unaffected.
/// Set with [`RelayBuilder::quarantine_policy`](crate::relay::RelayBuilder::quarantine_policy).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
#[doc(alias("dead letter", "DLQ", "poison message"))]
pub enum QuarantinePolicy {
    /// Keeps the event until an operator retries, replaces or skips it through [`admin::repair`](crate::admin::repair).
    #[default]
    Quarantine,
    /// Retries indefinitely, with the backoff of the relay's [`RetryPolicy`].
    RetryForever,
    /// Publishes a [`SKIPPED_EVENT`] marker with the event's ID and sequence number instead. The original stays in the
    /// log, and the skip is recorded in `outbox_audit`.
    Skip,
}

impl QuarantinePolicy {
    /// Decides what follows the rejection of attempt number `attempt`. `reason` is the text of `error`.
    pub(super) fn decide(
        self,
        retries: &RetryPolicy,
        envelope: &Envelope,
        attempt: u32,
        error: &PublishError,
        reason: &str,
    ) -> HoldDecision {
        let (is_retryable, requested) = match error {
            PublishError::Rejected { retryable, retry_after, .. } => (*retryable, *retry_after),
            PublishError::Unavailable { .. } => (true, None),
        };
        let delay = match self {
            Self::RetryForever => Some(retries.delay_forever(attempt)),
            Self::Quarantine | Self::Skip => retries.delay_after(attempt).filter(|_| is_retryable),
        };
        if let Some(delay) = delay {
            let requested = requested.map(|delay| delay.clamp(Duration::from_millis(1), MAX_RETRY_AFTER));
            HoldDecision::retry(attempt, requested.unwrap_or(delay))
        } else if self == Self::Skip && envelope.event_type != SKIPPED_EVENT {
            HoldDecision {
                skip_marker: Some(envelope.skip_marker_payload(reason)),
                ..HoldDecision::retry(0, Duration::ZERO)
            }
        } else {
            // This includes a rejected marker, which would otherwise be skipped in an endless loop.
            HoldDecision { state: HoldState::Quarantined, attempts: attempt, retry_after: None, skip_marker: None }
        }
    }
}

#[derive(Debug)]
pub(super) struct HoldDecision {
    pub(super) state: HoldState,
    pub(super) attempts: u32,
    pub(super) retry_after: Option<Duration>,
    pub(super) skip_marker: Option<serde_json::Value>,
}

impl HoldDecision {
    pub(super) fn retry(attempts: u32, delay: Duration) -> Self {
        Self { state: HoldState::Retrying, attempts, retry_after: Some(delay), skip_marker: None }
    }
}
