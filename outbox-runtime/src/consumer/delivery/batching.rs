//! Limits the size of a batch, and how long it holds its locks.
//!
//! A batch locks rows in an order that no single handler would, so it can deadlock. It gives way by being terminated,
//! which the application's SQL cannot mistake for an error of its own.
//!
//! A batch that fails is rolled back, and its events run separately without counting an attempt.
//!
//! These limits apply to an explicit `batch_size`. See `base/default_batches.rs` for a projection without one.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::db::Session;

/// MySQL detects deadlocks between row locks immediately, but not those that involve `GET_LOCK`.
const MYSQL_TIME_LIMIT: Duration = Duration::from_secs(2);
/// How long batches stay small after one was too slow or a statement in it failed.
const COOLDOWN: Duration = Duration::from_secs(10);
/// How long the handlers of a batch should take at least, so that its transaction is a small part of its cost.
const MIN_DURATION: Duration = Duration::from_millis(100);
/// The longest time for which deliveries wait for a running job, to share the next batch.
pub(crate) const MAX_HOLD: Duration = Duration::from_millis(50);
/// Batches are sized for this time limit even if the database allows more.
pub(crate) const MAX_DURATION: Duration = Duration::from_millis(500);
/// The maximum size until the speed of the handlers is known.
const INITIAL_MAX: usize = 16;
/// Only batches are measured, so a size of 1 could not grow again.
const SMALLEST: usize = 2;

/// Returns how long the handlers of a batch may take together.
pub(crate) fn time_limit(session: Option<&Session>) -> Duration {
    match session {
        // The batch ends before either it or a transaction that waits for it is chosen as a deadlock victim.
        Some(Session::Postgres { deadlock_timeout, .. }) => *deadlock_timeout / 2,
        Some(Session::MySql { .. }) => MYSQL_TIME_LIMIT,
        // SQLite allows one writer at a time.
        None => Duration::MAX,
    }
}

/// The number of deliveries that a batch should have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchLimits {
    /// The size at which a batch takes about [`MIN_DURATION`]. A smaller one is not worth another transaction.
    pub(crate) min: usize,
    pub(crate) max: usize,
}

/// Adapts the size of batches to the speed of the handlers, up to the configured size.
#[derive(Debug)]
pub(crate) struct BatchSize {
    configured: usize,
    state: Mutex<BatchingState>,
}

#[derive(Debug)]
struct BatchingState {
    limits: BatchLimits,
    /// A temporary maximum, and its end.
    ceiling: Option<(usize, Instant)>,
}

impl BatchSize {
    pub(crate) fn new(configured: usize) -> Self {
        let limits = BatchLimits { min: SMALLEST, max: INITIAL_MAX };
        Self { configured, state: Mutex::new(BatchingState { limits, ceiling: None }) }
    }

    pub(crate) fn get(&self, now: Instant) -> BatchLimits {
        let state = self.state();
        let ceiling = state.ceiling.filter(|(_, until)| now < *until).map_or(usize::MAX, |(size, _)| size);
        let max = state.limits.max.max(SMALLEST).min(self.configured).min(ceiling);
        BatchLimits { min: state.limits.min.max(SMALLEST).min(max), max }
    }

    /// Records that the handlers took `elapsed` for a batch of `size` events, out of their [`time_limit`].
    ///
    /// The maximum stays the same over a wide range of durations. A batch handler has a cost per call, which a smaller
    /// batch would not reduce.
    pub(crate) fn record_success(&self, size: usize, elapsed: Duration, limit: Duration) {
        let limit = limit.min(MAX_DURATION);
        let mut state = self.state();
        let limits = &mut state.limits;
        if elapsed < limit / 5 {
            limits.max = limits.max.max(size * 2);
        } else if elapsed > limit / 2 {
            limits.max = limits.max.min(size / 2);
        }
        let min = MIN_DURATION.as_micros() * size as u128 / elapsed.as_micros().max(1);
        limits.min = usize::try_from(min).unwrap_or(usize::MAX);
    }

    /// Records that a batch of `size` events failed. Each of them is repeated, so smaller batches waste less work.
    pub(crate) fn record_failure(&self, size: usize) {
        let mut state = self.state();
        state.limits.max = state.limits.max.min(size / 2);
    }

    /// Keeps batches from exceeding `size` for a while. If they keep deadlocking, repeated calls end at single events.
    pub(crate) fn limit(&self, size: usize, now: Instant) {
        let size = size.clamp(1, self.get(now).max);
        let mut state = self.state();
        (state.limits.max, state.ceiling) = (size, Some((size, now + COOLDOWN)));
    }

    fn state(&self) -> MutexGuard<'_, BatchingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs full batches that take `per_call` plus `per_event` for each event, and returns the limits that they reach.
    fn settle(size: &BatchSize, per_call: Duration, per_event: Duration) -> BatchLimits {
        let now = Instant::now();
        for _ in 0..10 {
            let events = size.get(now).max;
            let elapsed = per_call + per_event * u32::try_from(events).unwrap_or(u32::MAX);
            assert!(elapsed < MAX_DURATION, "a batch of {events} timed out");
            size.record_success(events, elapsed, MAX_DURATION);
        }
        size.get(now)
    }

    #[test]
    fn size_follows_the_speed_of_the_handlers() {
        for (micros, min, max) in [(50, 256, 256), (1_000, 100, 128), (5_000, 20, 32), (25_000, 4, 8)] {
            let limits = settle(&BatchSize::new(256), Duration::ZERO, Duration::from_micros(micros));
            assert_eq!(limits, BatchLimits { min, max }, "{micros} µs per event");
        }
    }

    #[test]
    fn configured_size_is_never_exceeded() {
        for configured in [1, 3, 64] {
            let limits = settle(&BatchSize::new(configured), Duration::ZERO, Duration::ZERO);
            assert_eq!(limits, BatchLimits { min: configured, max: configured });
        }
    }

    #[test]
    fn cost_per_call_does_not_shrink_batches() {
        let size = BatchSize::new(256);
        assert_eq!(settle(&size, Duration::from_millis(5), Duration::ZERO).max, 256);
        assert_eq!(settle(&size, Duration::from_millis(200), Duration::ZERO).max, 256);
    }

    /// One measurement cannot distinguish a cost per call from a cost per event, and trying a larger batch could exceed
    /// the time limit. An external index holds no locks during its calls, and does not use this sizing.
    #[test]
    fn high_cost_per_call_keeps_batches_small() {
        for (millis, max) in [(99, 256), (100, INITIAL_MAX), (250, INITIAL_MAX), (251, SMALLEST)] {
            let limits = settle(&BatchSize::new(256), Duration::from_millis(millis), Duration::ZERO);
            assert_eq!(limits.max, max, "{millis} ms per call");
        }
    }

    #[test]
    fn small_fast_batches_do_not_allow_large_ones() {
        let size = BatchSize::new(256);
        for _ in 0..100 {
            size.record_success(2, Duration::ZERO, MAX_DURATION);
        }
        assert_eq!(size.get(Instant::now()).max, INITIAL_MAX);
    }

    #[test]
    fn failure_halves_the_size() {
        let size = BatchSize::new(256);
        settle(&size, Duration::ZERO, Duration::ZERO);
        size.record_failure(256);
        assert_eq!(size.get(Instant::now()).max, 128);
    }

    #[test]
    fn batches_shrink_after_a_timeout_and_recover_later() {
        let size = BatchSize::new(256);
        let now = Instant::now();
        settle(&size, Duration::ZERO, Duration::ZERO);
        size.limit(64, now);
        assert_eq!(settle(&size, Duration::ZERO, Duration::ZERO).max, 64);
        assert_eq!(size.get(now + COOLDOWN).max, 128);
    }

    #[test]
    fn batching_resumes_after_a_pause() {
        let size = BatchSize::new(8);
        let now = Instant::now();
        assert_eq!(size.get(now).max, 8);
        size.limit(1, now);
        assert_eq!([size.get(now + COOLDOWN / 2).max, size.get(now + COOLDOWN).max], [1, SMALLEST]);
        size.record_success(4, Duration::ZERO, MAX_DURATION);
        assert_eq!(size.get(now + COOLDOWN).max, 8);
    }
}
