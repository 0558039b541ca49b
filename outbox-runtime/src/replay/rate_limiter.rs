//! Rate limiting for replays.

use std::time::Duration;

use tokio::time::Instant;

/// Spaces events evenly. Unused capacity does not accumulate, so a stall is not followed by a burst.
#[derive(Debug)]
pub(super) struct RateLimiter {
    interval: Duration,
    next_slot: Instant,
}

impl RateLimiter {
    /// Creates a limiter. `None` means no limit.
    pub(super) fn new(events_per_second: Option<u32>) -> Self {
        let interval = events_per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate.max(1));
        Self { interval, next_slot: Instant::now() }
    }

    /// Reserves a slot for one event and returns the earliest time to send it.
    pub(super) fn reserve(&mut self) -> Instant {
        let slot = self.next_slot.max(Instant::now());
        self.next_slot = slot + self.interval;
        slot
    }
}
