//! How long to wait between tries: twice as long each time, with jitter, never longer than the longest.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};

/// Waits that grow from `first` to `longest` and go on for ever.
#[derive(Debug)]
pub(crate) struct Backoff {
    growing: ExponentialBackoff,
    longest: Duration,
}

impl Backoff {
    /// Neither is taken to be longer than ten years.
    pub(crate) fn new(first: Duration, longest: Duration) -> Self {
        const TEN_YEARS: Duration = Duration::from_hours(10 * 365 * 24);
        let (first, longest) = (first.min(TEN_YEARS), longest.min(TEN_YEARS));
        let growing = ExponentialBuilder::new()
            .with_min_delay(first)
            // The jitter comes on top, up to as much again.
            .with_max_delay((longest / 2).max(first))
            .without_max_times()
            .with_jitter()
            .build();
        Self { growing, longest }
    }

    /// The next wait.
    pub(crate) fn next(&mut self) -> Duration {
        self.growing.next().unwrap_or(self.longest).min(self.longest)
    }
}

/// How often a failing handler, or a rejected publish, is tried before its event is quarantined, and how long to wait in
/// between.
///
/// The waits are counted by the database's clock and survive a restart.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::RetryPolicy;
///
/// let policy = RetryPolicy::default().max_attempts(5).delays(Duration::from_secs(2), Duration::from_secs(120));
/// ```
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    max_attempts: u32,
    first_delay: Duration,
    max_delay: Duration,
}

impl Default for RetryPolicy {
    /// 8 attempts, 1 second to 5 minutes between them.
    fn default() -> Self {
        Self { max_attempts: 8, first_delay: Duration::from_secs(1), max_delay: Duration::from_mins(5) }
    }
}

impl RetryPolicy {
    /// How often one event is tried at most, the first time included; at least once.
    pub fn max_attempts(mut self, attempts: u32) -> Self {
        self.max_attempts = attempts.max(1);
        self
    }

    /// The wait before the second attempt, and the longest wait; it doubles in between, with jitter.
    pub fn delays(mut self, first: Duration, longest: Duration) -> Self {
        self.first_delay = first;
        self.max_delay = longest.max(first);
        self
    }

    /// How long to wait after the attempt of this number failed. `None`: it was the last.
    pub(crate) fn delay_after(&self, attempt: u32) -> Option<Duration> {
        (attempt < self.max_attempts).then(|| self.delay_forever(attempt))
    }

    /// The same without a last attempt.
    pub(crate) fn delay_forever(&self, attempt: u32) -> Duration {
        let mut waits = Backoff::new(self.first_delay, self.max_delay);
        // They have long stopped growing by then.
        for _ in 1..attempt.min(64) {
            waits.next();
        }
        waits.next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_durations_do_no_harm() {
        let mut waits = Backoff::new(Duration::MAX, Duration::MAX);
        assert!((0..5).all(|_| waits.next() > Duration::from_hours(1)));
    }

    #[test]
    fn waits_grow_and_never_exceed_the_longest() {
        let (first, longest) = (Duration::from_millis(10), Duration::from_secs(1));
        let mut waits = Backoff::new(first, longest);
        let all: Vec<Duration> = (0..20).map(|_| waits.next()).collect();
        assert!(all.iter().all(|wait| (first..=longest).contains(wait)), "{all:?}");
        assert!(all.iter().skip(8).all(|wait| *wait >= longest / 2), "{all:?}");
    }
}
