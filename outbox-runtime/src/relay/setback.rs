//! Waits after statements that failed: short ones, however seldom the relay polls.

use std::time::Duration;

use tokio::time::Instant;

use crate::backoff::Backoff;

const FIRST: Duration = Duration::from_millis(100);
const LONGEST: Duration = Duration::from_secs(5);

/// Failures in a row of one kind of statement.
#[derive(Debug, Default)]
pub(super) struct Setbacks {
    waits: Option<Backoff>,
    last: Option<Instant>,
}

impl Setbacks {
    /// One more: when to try again.
    pub(super) fn again_at(&mut self) -> Instant {
        let now = Instant::now();
        self.last = Some(now);
        now + self.waits.get_or_insert_with(|| Backoff::new(FIRST, LONGEST)).next()
    }

    /// None has succeeded since the last failure.
    pub(super) fn is_failing(&self) -> bool {
        self.waits.is_some()
    }

    /// And the last failure is so young that there may be more to come: whoever has nothing left to try succeeds no more. `limit`: how
    /// long a statement may take.
    pub(super) fn are_going_on(&self, limit: Duration) -> bool {
        self.is_failing() && self.last.is_some_and(|last| last.elapsed() <= LONGEST + limit)
    }

    /// One has succeeded.
    pub(super) fn are_over(&mut self) {
        *self = Self::default();
    }
}
