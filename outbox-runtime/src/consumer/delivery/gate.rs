//! Lets one attempt run while no other does in the whole process, so that a crash can be attributed to its event.
//!
//! This is a fair read-write lock whose holders expire. A blocked thread or one database's outage would otherwise stop
//! every consumer.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use tokio::{sync::Notify, time::timeout};
use uuid::Uuid;

const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) static GATE: Gate = Gate::new();

pub(crate) struct Gate {
    /// The running and waiting attempts, in arrival order.
    attempts: Mutex<BTreeMap<u64, Attempt>>,
    ended: Notify,
}

struct Attempt {
    isolated_event: Option<Uuid>,
    started_at: Option<Instant>,
    limit: Duration,
}

impl Gate {
    const fn new() -> Self {
        Self { attempts: Mutex::new(BTreeMap::new()), ended: Notify::const_new() }
    }

    /// Waits until an attempt may start, alone if it has an `isolated_event`. It delays others for at most `limit`.
    pub(crate) async fn enter(&self, isolated_event: Option<Uuid>, limit: Duration) -> GateGuard<'_> {
        let guard = self.enqueue(Attempt { isolated_event, started_at: None, limit });
        loop {
            let ended = self.ended.notified();
            if self.try_start(guard.ticket, isolated_event.is_some()) {
                return guard;
            }
            let _ = timeout(EXPIRY_CHECK_INTERVAL, ended).await;
        }
    }

    pub(crate) fn is_isolating(&self, event_id: Uuid) -> bool {
        self.attempts().values().any(|attempt| attempt.isolated_event == Some(event_id) && attempt.started_at.is_some())
    }

    fn enqueue(&self, attempt: Attempt) -> GateGuard<'_> {
        let mut attempts = self.attempts();
        let ticket = attempts.last_key_value().map_or(0, |(last, _)| last + 1);
        attempts.insert(ticket, attempt);
        GateGuard { gate: self, ticket }
    }

    fn try_start(&self, ticket: u64, is_isolated: bool) -> bool {
        let mut attempts = self.attempts();
        let must_wait = attempts.range(..ticket).any(|(_, earlier)| {
            (is_isolated || earlier.isolated_event.is_some())
                && earlier.started_at.is_none_or(|at| at.elapsed() < earlier.limit)
        });
        if !must_wait && let Some(attempt) = attempts.get_mut(&ticket) {
            attempt.started_at = Some(Instant::now());
        }
        !must_wait
    }

    fn attempts(&self) -> MutexGuard<'_, BTreeMap<u64, Attempt>> {
        self.attempts.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[must_use]
pub(crate) struct GateGuard<'a> {
    gate: &'a Gate,
    ticket: u64,
}

impl Drop for GateGuard<'_> {
    fn drop(&mut self) {
        self.gate.attempts().remove(&self.ticket);
        self.gate.ended.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn isolated_attempt_overlaps_only_expired_ones() {
        let gate = Gate::new();
        let enqueue = |isolated_event, limit| gate.enqueue(Attempt { isolated_event, started_at: None, limit });
        let running = enqueue(None, Duration::MAX);
        let expired = enqueue(None, Duration::ZERO);
        let isolated = enqueue(Some(Uuid::nil()), Duration::MAX);
        let later = enqueue(None, Duration::MAX);
        assert!(gate.try_start(running.ticket, false) && gate.try_start(expired.ticket, false));
        assert!(!gate.try_start(isolated.ticket, true) && !gate.is_isolating(Uuid::nil()));
        drop(running);
        assert!(gate.try_start(isolated.ticket, true) && !gate.try_start(later.ticket, false));
        drop(isolated);
        assert!(gate.try_start(later.ticket, false));
    }
}
