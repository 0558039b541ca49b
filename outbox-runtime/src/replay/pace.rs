//! Events a second.

use std::time::Duration;

use tokio::time::Instant;

/// Spreads events evenly. What was not used while the publisher was slow is not made up for.
#[derive(Debug)]
pub(super) struct Pace {
    gap: Duration,
    next: Option<Instant>,
}

impl Pace {
    pub(super) fn new(per_second: Option<u32>) -> Self {
        Self { gap: per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate.max(1)), next: None }
    }

    /// When the next event may go.
    pub(super) fn next(&mut self) -> Option<Instant> {
        if self.gap.is_zero() {
            return None;
        }
        let now = Instant::now();
        let at = self.next.map_or(now, |next| next.max(now));
        self.next = Some(at + self.gap);
        Some(at)
    }
}
