//! Chooses how many deliveries share a transaction, from the speed of the handlers and the results of earlier batches.

use std::{
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

pub(super) const DEFAULT_BATCH_SIZE: usize = 64;
/// How long the handlers of a batch should take together. Their locks are held for about this long.
const TIME_BUDGET: Duration = Duration::from_millis(50);
/// The time after which the handlers of a batch are cancelled, so that one of them cannot delay the others for long.
pub(super) const BATCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The weight of a new sample in the average handler time is the reciprocal of this.
const SMOOTHING: u32 = 8;
const MIN_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(32);

/// How a batch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchResult {
    Committed,
    /// A handler or statement failed, or most deliveries needed a transaction of their own.
    Failed,
    /// The batch met a locked row or timed out. This also delays other transactions, so it must stay rare.
    Stalled,
}

#[derive(Debug)]
pub(super) struct BatchSizer {
    max: usize,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// Grows by one with each committed batch and is halved by each failure.
    limit: usize,
    /// A moving average of the handler time per event.
    handler_time: Duration,
    /// The length and end of the last period without batching.
    pause: Option<(Duration, Instant)>,
}

impl BatchSizer {
    /// Without a `configured` maximum, batching only starts once the handlers have proved to be fast.
    pub(super) fn new(configured: Option<usize>) -> Self {
        let max = configured.unwrap_or(DEFAULT_BATCH_SIZE);
        let handler_time = if configured.is_some() { Duration::ZERO } else { TIME_BUDGET };
        Self { max, state: Mutex::new(State { limit: max, handler_time, pause: None }) }
    }

    /// Returns the maximum size of the next batch, which is at least 1.
    pub(super) fn size(&self, now: Instant) -> usize {
        let state = self.state();
        if state.pause.is_some_and(|(_, until)| now < until) {
            return 1;
        }
        let affordable = TIME_BUDGET.as_nanos() / state.handler_time.as_nanos().max(1);
        usize::try_from(affordable).unwrap_or(usize::MAX).min(state.limit).max(1)
    }

    /// Records the handler time of one event, inside or outside a batch.
    pub(super) fn on_handled(&self, elapsed: Duration) {
        let mut state = self.state();
        state.handler_time = (state.handler_time * (SMOOTHING - 1) + elapsed) / SMOOTHING;
    }

    pub(super) fn on_finished(&self, result: BatchResult, size: usize, now: Instant) {
        let mut state = self.state();
        if result == BatchResult::Committed {
            state.limit = (state.limit + 1).min(self.max);
            return;
        }
        // Concurrent batches often fail together, which counts as one failure.
        let is_paused = state.pause.is_some_and(|(_, until)| now < until);
        if !is_paused && (result == BatchResult::Stalled || state.limit <= 2) {
            // The pause doubles unless batching has worked for as long as the last one lasted.
            let recent = state.pause.filter(|(length, until)| now < *until + *length);
            let length = recent.map_or(MIN_PAUSE, |(length, _)| (length * 2).min(MAX_PAUSE));
            state.pause = Some((length, now + length));
        }
        state.limit = (size / 2).max(2).min(state.limit);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_follows_the_speed_of_the_handlers() {
        let (sizer, now) = (BatchSizer::new(None), Instant::now());
        assert_eq!(sizer.size(now), 1);
        for (micros, expected) in [(100, DEFAULT_BATCH_SIZE), (20_000, 2), (200_000, 1), (9_000, 5)] {
            (0..100).for_each(|_| sizer.on_handled(Duration::from_micros(micros)));
            assert_eq!(sizer.size(now), expected);
        }
    }

    #[test]
    fn failures_halve_the_size_and_then_pause_batching() {
        let (sizer, now) = (BatchSizer::new(Some(8)), Instant::now());
        for expected in [4, 2, 1] {
            sizer.on_finished(BatchResult::Failed, sizer.size(now), now);
            assert_eq!(sizer.size(now), expected);
        }
        let later = now + MIN_PAUSE;
        for expected in [2, 3, 4, 5, 6, 7, 8, 8] {
            assert_eq!(sizer.size(later), expected);
            sizer.on_finished(BatchResult::Committed, expected, later);
        }
    }

    #[test]
    fn pause_doubles_while_stalls_recur() {
        let (sizer, mut now) = (BatchSizer::new(Some(8)), Instant::now());
        for (quiet, pause) in [(0, 1), (0, 2), (1, 4), (4, 1)] {
            now += Duration::from_secs(quiet);
            (0..3).for_each(|_| sizer.on_finished(BatchResult::Stalled, 8, now));
            now += Duration::from_secs(pause);
            assert_eq!((sizer.size(now - Duration::from_millis(1)), sizer.size(now)), (1, 4));
        }
    }

    #[test]
    fn maximum_of_one_disables_batching() {
        let (sizer, now) = (BatchSizer::new(Some(1)), Instant::now());
        sizer.on_handled(Duration::ZERO);
        assert_eq!(sizer.size(now), 1);
    }
}
