//! Decides when a turn must end, so that its buffered events are read from the log again.

use std::time::Duration;

use tokio::time::Instant;

use crate::store::MAX_BUFFER_AGE;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Expiry {
    check_at: Instant,
    /// The last check without a pause. A paused consumer does not see the events in its source's buffer.
    unpaused_at: Instant,
}

impl Expiry {
    pub(super) fn new(now: Instant) -> Self {
        Self { check_at: now + CHECK_INTERVAL, unpaused_at: now }
    }

    pub(super) fn check_at(&self) -> Instant {
        self.check_at
    }

    /// Requests a check before a delivery can start, if it has expired in the source's buffer.
    pub(super) fn on_received(&mut self, read_at: Instant) {
        self.check_at = self.check_at.min(read_at + MAX_BUFFER_AGE);
    }

    /// Returns whether a check is due and finds expired events. `oldest` returns when the oldest waiting one was read.
    pub(super) fn check(&mut self, now: Instant, is_paused: bool, oldest: impl FnOnce() -> Option<Instant>) -> bool {
        if now < self.check_at {
            return false;
        }
        self.check_at = now + CHECK_INTERVAL;
        let since = oldest().into_iter().chain(is_paused.then_some(self.unpaused_at)).min();
        if !is_paused {
            self.unpaused_at = now;
        }
        since.is_some_and(|since| since + MAX_BUFFER_AGE <= self.check_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_events_and_pauses_expire_but_an_idle_turn_does_not() {
        let start = Instant::now();
        for (is_paused, oldest, expected) in [(false, Some(start), true), (true, None, true), (false, None, false)] {
            let mut expiry = Expiry::new(start);
            assert!(!expiry.check(start + MAX_BUFFER_AGE / 2, is_paused, || oldest));
            assert_eq!(expiry.check(start + MAX_BUFFER_AGE, is_paused, || oldest), expected);
        }
    }

    #[test]
    fn time_in_the_source_counts() {
        let read_at = Instant::now();
        let now = read_at + MAX_BUFFER_AGE;
        let mut expiry = Expiry::new(now);
        expiry.on_received(read_at);
        assert!(expiry.check(now, false, || Some(read_at)));
    }
}
