//! Decides how to hold an event that cannot be published now.

use std::time::Duration;

use crate::{backoff::RetryPolicy, store::outbox::holds::HoldState, transport::PublishError};

/// Caps a retry delay requested by the broker.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(24);

#[derive(Clone, Copy, Debug)]
pub(super) struct HoldDecision {
    pub(super) state: HoldState,
    pub(super) attempts: u32,
    pub(super) retry_after: Option<Duration>,
}

impl HoldDecision {
    pub(super) fn retry(attempts: u32, delay: Duration) -> Self {
        Self { state: HoldState::Retrying, attempts, retry_after: Some(delay) }
    }

    /// Decides what follows the rejection of attempt number `attempt`.
    pub(super) fn after_rejection(retries: &RetryPolicy, attempt: u32, error: &PublishError) -> Self {
        let (is_retryable, requested) = match error {
            PublishError::Rejected { retryable, retry_after, .. } => (*retryable, *retry_after),
            PublishError::Unavailable { .. } => (true, None),
        };
        let Some(delay) = retries.delay_after(attempt).filter(|_| is_retryable) else {
            return Self { state: HoldState::Quarantined, attempts: attempt, retry_after: None };
        };
        let requested = requested.map(|delay| delay.clamp(Duration::from_millis(1), MAX_RETRY_AFTER));
        Self::retry(attempt, requested.unwrap_or(delay))
    }
}
