//! Delays jobs to keep to the rate limit, and retries so that first attempts come first.
//!
//! A consumer limits retries and has no circuit breaker. It cannot tell one tenant's outage from a general one, so
//! first attempts are never held back. Only failed retries count towards the rate, so a recovery needs no detection.
//! While first attempts wait, retries get at most every fifth job, so that neither starves.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::{consumer::base::config::Config, rate_limiter::RateLimiter};

/// The number of retries that may fail per second, or per minimum backoff if that is shorter. Successful retries do not
/// count, so a recovery is not slowed.
const FAILED_RETRIES: u32 = 20;

/// The limits that the jobs of one instance share.
pub(crate) struct Throttle {
    max_retries: usize,
    /// The time in which [`FAILED_RETRIES`] may fail.
    period: Duration,
    state: Mutex<ThrottleState>,
}

struct ThrottleState {
    limiter: RateLimiter,
    retry_at: Instant,
    /// Until when waiting first attempts get every slot, to make up for the time that a failed retry took.
    yields_until: Instant,
}

impl Throttle {
    /// Creates the limits for an instance in which `slots` jobs can make progress at once.
    pub(crate) fn new(config: &Config, slots: usize) -> Self {
        let now = Instant::now();
        let state = ThrottleState { limiter: RateLimiter::new(config.rate_limit), retry_at: now, yields_until: now };
        let period = config.retries.bounded(Duration::ZERO).min(Duration::from_secs(1));
        Self { max_retries: (slots / 2).max(1), period, state: Mutex::new(state) }
    }

    /// Returns the time before which no attempt may start.
    pub(crate) fn next_start(&self) -> Instant {
        self.state().limiter.next_slot()
    }

    /// Returns whether an attempt may start, and counts it if so.
    pub(crate) fn try_start(&self, now: Instant) -> bool {
        let limiter = &mut self.state().limiter;
        let is_free = limiter.next_slot() <= now;
        if is_free {
            limiter.reserve(now);
        }
        is_free
    }

    /// Stops counting an attempt that called no application code.
    pub(crate) fn refund(&self) {
        self.state().limiter.refund();
    }

    /// Returns when another retry may start, or `None` if one of those that are `running` must end first.
    pub(crate) fn next_retry(&self, running: usize, has_first_attempts: bool) -> Option<Instant> {
        let state = self.state();
        if has_first_attempts {
            (running == 0).then_some(state.retry_at.max(state.yields_until))
        } else {
            (running < self.max_retries).then_some(state.retry_at)
        }
    }

    pub(crate) fn record_failed_retry(&self, duration: Duration, now: Instant) {
        let mut state = self.state();
        state.retry_at = state.retry_at.max(now.checked_sub(self.period).unwrap_or(now)) + self.period / FAILED_RETRIES;
        state.yields_until = now + duration;
    }

    fn state(&self) -> MutexGuard<'_, ThrottleState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_retries_keep_to_their_rate_and_delay_no_first_attempt() {
        let throttle = Throttle::new(&Config::default(), 16);
        let start = Instant::now() + Duration::from_hours(1);
        let mut now = start;
        for _ in 0..61 * FAILED_RETRIES {
            throttle.record_failed_retry(Duration::ZERO, now);
            assert!(throttle.try_start(now));
            now = now.max(throttle.next_retry(0, false).unwrap_or(now));
        }
        assert_eq!(now - start, Duration::from_mins(1));
    }

    #[test]
    fn retries_leave_slots_and_time_to_first_attempts() {
        let throttle = Throttle::new(&Config::default(), 16);
        let now = Instant::now();
        assert!(throttle.next_retry(7, false).is_some() && throttle.next_retry(8, false).is_none());
        assert_eq!(throttle.next_retry(1, true), None);
        throttle.record_failed_retry(Duration::from_secs(30), now);
        assert_eq!(throttle.next_retry(0, true), Some(now + Duration::from_secs(30)));
    }
}
