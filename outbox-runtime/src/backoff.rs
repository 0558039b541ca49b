//! Retry delays with jitter.

use std::{sync::Arc, time::Duration};

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use serde::Deserialize;
use tokio::time::Instant;

use crate::{
    clock,
    settings::{Bounds, apply_settings, optional_durations},
};

/// Limits every delay, so that it can be added to any clock.
const TEN_YEARS: Duration = Duration::from_hours(10 * 365 * 24);

/// An endless sequence of delays that double from a minimum to a maximum.
#[derive(Debug)]
pub(crate) struct Backoff {
    delays: ExponentialBackoff,
    max: Duration,
}

impl Backoff {
    /// Both bounds saturate at ten years. Zero would never double, so the first delay is at least a millisecond unless
    /// `max` is lower.
    pub(crate) fn new(min: Duration, max: Duration) -> Self {
        let (min, max) = (min.clamp(Duration::from_millis(1), TEN_YEARS), max.min(TEN_YEARS));
        let delays = ExponentialBuilder::new().with_min_delay(min).without_max_times();
        let delays = if clock::simulated().is_some() {
            // A test's retries must be due at the same times in every run. They last as long as real ones on average.
            delays.with_max_delay((max / 4 * 3).max(min))
        } else {
            // Jitter can double a delay.
            delays.with_max_delay((max / 2).max(min)).with_jitter()
        };
        Self { delays: delays.build(), max }
    }

    pub(crate) fn next(&mut self) -> Duration {
        self.delays.next().unwrap_or(self.max).min(self.max)
    }
}

/// Delays the retries of one kind of database operation.
#[derive(Debug, Default)]
pub(crate) struct FailureBackoff {
    /// The remaining delays and the time of the next attempt. `None` after a success.
    retry: Option<(Backoff, Instant)>,
}

impl FailureBackoff {
    const MIN: Duration = Duration::from_millis(100);
    const MAX: Duration = Duration::from_secs(5);

    pub(crate) fn record_failure(&mut self, now: Instant) {
        let (backoff, retry_at) = self.retry.get_or_insert_with(|| (Backoff::new(Self::MIN, Self::MAX), now));
        *retry_at = now + backoff.next();
    }

    pub(crate) fn reset(&mut self) {
        self.retry = None;
    }

    /// Returns `due`, or the end of the backoff if that is later.
    pub(crate) fn delay(&self, due: Instant) -> Instant {
        self.retry.as_ref().map_or(due, |(_, retry_at)| due.max(*retry_at))
    }

    /// Returns whether the last attempt failed.
    #[cfg(feature = "relay")]
    pub(crate) fn is_failing(&self) -> bool {
        self.retry.is_some()
    }

    /// Like [`is_failing`](Self::is_failing), but expires once a retry with this `timeout` is long overdue. An
    /// operation that is no longer needed never succeeds.
    #[cfg(feature = "relay")]
    pub(crate) fn is_retrying(&self, timeout: Duration, now: Instant) -> bool {
        self.retry.as_ref().is_some_and(|(_, retry_at)| now <= *retry_at + Self::MAX + timeout)
    }
}

/// The number of attempts, and the backoff between them, for a failing handler or a rejected publish.
///
/// A value that you do not set has the default of the consumer or relay that uses the policy:
///
/// | Used by | Attempts | Delays | The attempts last |
/// | --- | --- | --- | --- |
/// | A consumer | 27 | 1 second to 1 hour | About twelve hours |
/// | A relay | 8 | 1 second to 5 minutes | Two to five minutes |
///
/// Retry times are stored in the database and use its clock, so they survive a restart.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::RetryPolicy;
///
/// let policy = RetryPolicy::default().max_attempts(5).backoff(Duration::from_secs(2), Duration::from_secs(120));
/// ```
#[derive(Clone, Debug)]
#[doc(alias("backoff", "redelivery policy"))]
pub struct RetryPolicy {
    max_attempts: Option<u32>,
    min_delay: Duration,
    max_delay: Option<Duration>,
    listed: Option<Arc<[Duration]>>,
}

impl Default for RetryPolicy {
    fn default() -> Self {
        Self { max_attempts: None, min_delay: Duration::from_secs(1), max_delay: None, listed: None }
    }
}

impl RetryPolicy {
    /// The defaults outside [`for_consumer`](Self::for_consumer).
    pub(crate) const SHORT_ATTEMPTS: u32 = 8;
    const SHORT_DELAY: Duration = Duration::from_mins(5);

    /// Sets the maximum number of attempts per event, including the first. 0 is treated as 1.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = Some(attempts.max(1));
        self
    }

    /// Sets the initial and maximum delay. The delay doubles after each attempt, with jitter.
    pub fn backoff(mut self, min: Duration, max: Duration) -> Self {
        self.min_delay = min;
        self.max_delay = Some(max.max(min));
        self
    }

    /// Lists the delay before each retry, instead of doubling it. Jitter makes each one up to a fifth longer.
    ///
    /// The event is quarantined when the retry after the last delay fails. [`max_attempts`](Self::max_attempts) can end
    /// the list early, or repeat its last delay. An empty list means a single attempt.
    ///
    /// An [unordered](crate::consumer::ConsumerBuilder::unordered) consumer keeps to this schedule, and makes no extra
    /// attempt when it starts. The list does not apply to [outages](crate::consumer::unavailable), which keep the
    /// [`backoff`](Self::backoff).
    ///
    /// ```
    /// use std::time::Duration;
    /// use outbox_runtime::RetryPolicy;
    ///
    /// // Five attempts: the first, and then one after 5 seconds, 5 minutes, 30 minutes and 2 hours.
    /// let policy = RetryPolicy::default().delays([5, 300, 1_800, 7_200].map(Duration::from_secs));
    /// ```
    #[doc(alias = "schedule")]
    pub fn delays(mut self, delays: impl IntoIterator<Item = Duration>) -> Self {
        self.listed = Some(delays.into_iter().collect());
        self
    }

    pub(crate) fn lists_delays(&self) -> bool {
        self.listed.is_some()
    }

    /// Fills in a consumer's defaults. Whatever the jitter, their attempts end within the 24 hours for which payment
    /// services commonly keep an idempotency key.
    pub(crate) fn for_consumer(&self) -> Self {
        let max_delay = self.max_delay.unwrap_or(Duration::from_hours(1));
        self.clone().max_attempts(self.attempts_or(27)).backoff(self.min_delay, max_delay)
    }

    fn attempts_or(&self, default: u32) -> u32 {
        let listed = self.listed.as_ref().map(|delays| u32::try_from(delays.len() + 1).unwrap_or(u32::MAX));
        self.max_attempts.or(listed).unwrap_or(default)
    }

    fn listed(&self) -> &[Duration] {
        self.listed.as_deref().unwrap_or_default()
    }

    fn max_delay(&self) -> Duration {
        self.max_delay.unwrap_or(Self::SHORT_DELAY).max(self.min_delay)
    }

    /// Returns the delay after failed attempt number `attempt`, or `None` if that was the last.
    pub(crate) fn delay_after(&self, attempt: u32) -> Option<Duration> {
        (attempt < self.attempts_or(Self::SHORT_ATTEMPTS)).then(|| self.delay_forever(attempt))
    }

    /// Limits `delay` to the bounds of the backoff. A shorter delay in the list lowers the minimum.
    pub(crate) fn bounded(&self, delay: Duration) -> Duration {
        delay.min(self.max_delay()).max(self.listed().iter().copied().fold(self.min_delay, Duration::min))
    }

    /// Like [`delay_after`](Self::delay_after), but ignores the attempt limit.
    pub(crate) fn delay_forever(&self, attempt: u32) -> Duration {
        if let Some(delay) = self.listed().iter().take(attempt as usize).next_back() {
            let delay = TEN_YEARS.min(*delay);
            let jitter = Backoff::new(delay, delay * 2).next().saturating_sub(delay);
            return delay + jitter / 5;
        }
        let mut backoff = Backoff::new(self.min_delay, self.max_delay());
        // Every delay reaches its maximum within 64 doublings.
        for _ in 1..attempt.min(64) {
            backoff.next();
        }
        backoff.next()
    }
}

/// The keys of a [`RetryPolicy`] that are present in a configuration file.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a retry policy")]
pub(crate) struct RetrySettings {
    max_attempts: Option<u32>,
    backoff: Bounds,
    #[serde(deserialize_with = "optional_durations")]
    delays: Option<Vec<Duration>>,
}

impl RetrySettings {
    pub(crate) fn apply_to(self, mut policy: RetryPolicy) -> RetryPolicy {
        apply_settings!(policy, self, [max_attempts, delays]);
        policy.min_delay = self.backoff.min.unwrap_or(policy.min_delay);
        policy.max_delay = self.backoff.max.or(policy.max_delay).map(|max| max.max(policy.min_delay));
        policy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn maximum_duration_does_not_overflow() {
        let mut backoff = Backoff::new(Duration::MAX, Duration::MAX);
        assert!((0..5).all(|_| backoff.next() > Duration::from_hours(1)));
    }

    fn delays(policy: &RetryPolicy) -> Vec<Duration> {
        (1..).map_while(|attempt| policy.delay_after(attempt)).collect()
    }

    #[test]
    fn consumer_retries_last_twelve_hours_on_average_and_never_a_day() {
        let mut sum = Duration::ZERO;
        for _ in 0..1_000 {
            let delays = delays(&RetryPolicy::default().for_consumer());
            assert!(delays.iter().all(|delay| *delay <= Duration::from_hours(1)), "{delays:?}");
            let total: Duration = delays.iter().sum();
            assert!((Duration::from_hours(8)..Duration::from_hours(17)).contains(&total), "{total:?}");
            sum += total;
        }
        assert_eq!((sum / 1_000 + Duration::from_mins(30)).as_secs() / 3_600, 12);
    }

    #[test]
    fn relay_retries_last_less_than_five_minutes() {
        let delays = delays(&RetryPolicy::default());
        assert!(delays.len() == 7 && delays.iter().sum::<Duration>() < Duration::from_mins(5), "{delays:?}");
    }

    #[test]
    fn setting_one_value_keeps_the_other_defaults_of_a_consumer() -> serde_json::Result<()> {
        let configured = |json| {
            serde_json::from_str::<RetrySettings>(json)
                .map(|settings| delays(&settings.apply_to(RetryPolicy::default()).for_consumer()))
        };
        for (json, count) in [("{}", 26), (r#"{"backoff":{"min":"2s"}}"#, 26), (r#"{"max_attempts":40}"#, 39)] {
            let delays = configured(json)?;
            assert!(delays.len() == count && delays.last() >= Some(&Duration::from_mins(30)), "{json}: {delays:?}");
        }
        Ok(())
    }

    #[test]
    fn listed_delays_are_followed_with_jitter() -> serde_json::Result<()> {
        let settings: RetrySettings = serde_json::from_str(r#"{"delays":["5s","5m","30m","2h"]}"#)?;
        let policy = settings.apply_to(RetryPolicy::default());
        for (policy, seconds) in [
            (policy.clone(), &[5, 300, 1_800, 7_200][..]),
            (policy.for_consumer(), &[5, 300, 1_800, 7_200]),
            (policy.clone().max_attempts(2).for_consumer(), &[5]),
            (policy.clone().max_attempts(6).for_consumer(), &[5, 300, 1_800, 7_200, 7_200]),
            (policy.clone().delays([]).for_consumer(), &[]),
        ] {
            let delays = delays(&policy);
            assert_eq!(delays.len(), seconds.len());
            for (delay, listed) in delays.iter().zip(seconds.iter().copied().map(Duration::from_secs)) {
                assert!((listed..=listed * 6 / 5).contains(delay), "{delays:?}");
            }
        }
        assert_ne!(delays(&policy), delays(&policy));
        assert_eq!(delays(&policy.delays([Duration::ZERO, Duration::MAX])), [Duration::ZERO, TEN_YEARS]);
        Ok(())
    }

    #[test]
    fn delays_grow_within_their_bounds() {
        let (min, max) = (Duration::from_millis(10), Duration::from_secs(1));
        let mut backoff = Backoff::new(min, max);
        let delays: Vec<Duration> = (0..20).map(|_| backoff.next()).collect();
        assert!(delays.iter().all(|delay| (min..=max).contains(delay)), "{delays:?}");
        assert!(delays.iter().skip(8).all(|delay| *delay >= max / 2), "{delays:?}");
    }
}
