//! Limits how long a batch holds its locks.
//!
//! A batch locks rows in an order that no single handler would, so it can deadlock. It gives way by being terminated,
//! which the application's SQL cannot mistake for an error of its own.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use tokio::time::Instant;

use crate::db::Session;

/// MySQL detects deadlocks between row locks immediately, but not those that involve `GET_LOCK`.
const MYSQL_TIME_LIMIT: Duration = Duration::from_secs(2);
/// How long events get their own transactions after a batch was too slow or a statement in it failed.
const PAUSE: Duration = Duration::from_secs(10);

/// Returns how long the handlers of a batch may take together.
pub(super) fn time_limit(session: Option<&Session>) -> Duration {
    match session {
        // The batch ends before either it or a transaction that waits for it is chosen as a deadlock victim.
        Some(Session::Postgres { deadlock_timeout, .. }) => *deadlock_timeout / 2,
        Some(Session::MySql { .. }) => MYSQL_TIME_LIMIT,
        // SQLite allows one writer at a time.
        None => Duration::MAX,
    }
}

/// The configured batch size, unless batching is paused.
#[derive(Debug)]
pub(super) struct BatchSize {
    configured: usize,
    paused_until: Mutex<Option<Instant>>,
}

impl BatchSize {
    pub(super) fn new(configured: usize) -> Self {
        Self { configured, paused_until: Mutex::new(None) }
    }

    pub(super) fn get(&self, now: Instant) -> usize {
        let paused_until = *self.paused_until.lock().unwrap_or_else(PoisonError::into_inner);
        if paused_until.is_some_and(|until| now < until) { 1 } else { self.configured }
    }

    pub(super) fn pause(&self, now: Instant) {
        *self.paused_until.lock().unwrap_or_else(PoisonError::into_inner) = Some(now + PAUSE);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batching_resumes_after_a_pause() {
        let (size, now) = (BatchSize::new(8), Instant::now());
        assert_eq!(size.get(now), 8);
        size.pause(now);
        assert_eq!([size.get(now + PAUSE / 2), size.get(now + PAUSE)], [1, 8]);
    }
}
