//! Rate limiting for replays and consumers.

use std::time::Duration;

use tokio::time::Instant;

/// Timers fire a millisecond or two late. Without catching up, no rate could exceed one event per timer tick.
const MAX_CATCH_UP: Duration = Duration::from_millis(5);

/// Spaces events evenly. Unused capacity expires after [`MAX_CATCH_UP`], so a stall is not followed by a burst.
#[derive(Debug)]
pub(crate) struct RateLimiter {
    interval: Duration,
    next_slot: Instant,
}

impl RateLimiter {
    /// Creates a limiter. `None` means no limit.
    pub(crate) fn new(events_per_second: Option<u32>) -> Self {
        let interval = events_per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate.max(1));
        Self { interval, next_slot: Instant::now() }
    }

    /// Returns the time of the next free slot.
    pub(crate) fn next_slot(&self) -> Instant {
        self.next_slot
    }

    /// Reserves a slot for one event and returns the earliest time to send it.
    pub(crate) fn reserve(&mut self, now: Instant) -> Instant {
        let slot = self.next_slot.max(now.checked_sub(MAX_CATCH_UP).unwrap_or(now));
        self.next_slot = slot + self.interval;
        slot
    }

    /// Frees a reserved slot that was not used.
    pub(crate) fn refund(&mut self) {
        self.next_slot = self.next_slot.checked_sub(self.interval).unwrap_or(self.next_slot);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catches_up_after_a_late_timer_but_not_after_a_stall() {
        for (delay_ms, due) in [(2, 21), (1_000, 51)] {
            let mut limiter = RateLimiter::new(Some(10_000));
            let now = limiter.next_slot + Duration::from_millis(delay_ms);
            assert_eq!((0..1_000).filter(|_| limiter.reserve(now) <= now).count(), due);
        }
    }
}
