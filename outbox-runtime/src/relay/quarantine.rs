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
        // A shorter delay would use up the attempts during a brief failure.
        Self::retry(attempt, delay.max(requested.unwrap_or_default().min(MAX_RETRY_AFTER)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_delay_only_lengthens_the_backoff() {
        let delay = |requested| {
            let error = PublishError::rejected_retryable("busy").retry_after(requested);
            HoldDecision::after_rejection(&RetryPolicy::default(), 1, &error).retry_after
        };
        assert!(delay(Duration::ZERO) >= Some(Duration::from_secs(1)));
        assert_eq!(delay(Duration::from_mins(1)), Some(Duration::from_mins(1)));
        assert_eq!(delay(Duration::MAX), Some(MAX_RETRY_AFTER));
    }
}
