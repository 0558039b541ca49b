//! The state that an instance's loop, its heartbeat and its calls share. Performs no I/O.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;

use crate::{
    store::inbox::instances::{HEARTBEAT_TIMEOUT, LIVENESS_PROBE},
    transport::assignment::Assignment,
};

#[derive(Debug)]
pub(crate) struct Presence {
    pub(crate) assignment: Arc<Assignment>,
    lease: Duration,
    /// Whether the loop has running jobs or waiting events.
    has_events: AtomicBool,
    state: Mutex<PresenceState>,
}

#[derive(Debug, Default)]
struct PresenceState {
    is_withdrawn: bool,
    /// Whether a [`LeaseGuard`] exists.
    is_sending: bool,
    /// For how long the application's pool has provided no connection, if heartbeats have their own.
    pool_wait: Duration,
    written_at: Option<Instant>,
    /// The first heartbeat after the latest gap.
    regular_since: Option<Instant>,
    /// By this time, other instances have recovered from any outage that has delayed this one's heartbeats or start.
    steady_at: Option<Instant>,
}

impl Presence {
    pub(crate) fn new(lease: Duration) -> Self {
        Self { assignment: Arc::default(), lease, has_events: AtomicBool::new(false), state: Mutex::default() }
    }

    /// Returns whether the instance is stopping, stalled or without connections, and therefore gives up its lease.
    pub(crate) fn is_withdrawn(&self) -> bool {
        let state = self.state();
        self.must_withdraw(&state) && !state.is_sending
    }

    /// Postpones a withdrawal until the guard is dropped, so that the next holder of an index's lease does not send
    /// while a call is running. Returns `None` if the instance has withdrawn.
    pub(crate) fn keep_lease(&self) -> Option<LeaseGuard<'_>> {
        let mut state = self.state();
        state.is_sending = !self.must_withdraw(&state);
        state.is_sending.then(|| LeaseGuard(self))
    }

    pub(crate) fn set_withdrawn(&self, is_withdrawn: bool) {
        self.state().is_withdrawn = is_withdrawn;
    }

    pub(crate) fn set_has_events(&self, has_events: bool) {
        self.has_events.store(has_events, Ordering::Relaxed);
    }

    /// Returns whether events are waiting or running, or an index is sending documents.
    pub(crate) fn has_work(&self) -> bool {
        self.has_events.load(Ordering::Relaxed) || self.state().is_sending
    }

    pub(crate) fn set_pool_wait(&self, wait: Duration) {
        self.state().pool_wait = wait;
    }

    /// Returns whether the instance has had no connection for so long that its heartbeats must stop. It cannot record
    /// the results of its calls, so other instances would otherwise wait for them forever.
    pub(crate) fn is_cut_off(&self) -> bool {
        self.state().pool_wait >= self.slot_timeout()
    }

    pub(crate) fn record_heartbeat(&self, now: Instant) {
        // A busy pool can delay a heartbeat for longer than the lease. If the slots moved then, their next owner would
        // repeat the running calls.
        let remaining = self.slot_timeout().saturating_sub(self.state().pool_wait);
        self.assignment.renew(now + remaining);
        let mut state = self.state();
        if self.has_gap(&state, now) {
            state.regular_since = Some(now);
        }
        match state.written_at.replace(now) {
            None => state.steady_at = Some(now + self.lease.min(LIVENESS_PROBE)),
            Some(previous) if now - previous >= self.lease / 2 => state.steady_at = Some(now + self.lease),
            Some(_) => {}
        }
    }

    /// Returns whether heartbeats have failed for so long that the instance can have no slots of the feed.
    pub(crate) fn has_lapsed(&self, now: Instant) -> bool {
        self.is_cut_off() || self.state().written_at.is_some_and(|at| now - at >= self.slot_timeout())
    }

    /// Returns whether this instance's heartbeats have been regular during the last lease. After an outage of the
    /// database, the expired heartbeat of another instance does not show that it has died.
    pub(crate) fn is_steady(&self, now: Instant) -> bool {
        let state = self.state();
        state.written_at.is_none_or(|at| now - at < self.lease / 2) && state.steady_at <= Some(now)
    }

    /// Returns how long other versions must be silent before this one resets their tables.
    pub(crate) fn reset_window(&self) -> Duration {
        HEARTBEAT_TIMEOUT.min(self.lease * 3)
    }

    /// Returns for how long the heartbeats have had no gap.
    pub(crate) fn steady_for(&self, now: Instant) -> Duration {
        let state = self.state();
        state.regular_since.filter(|_| !self.has_gap(&state, now)).map_or(Duration::ZERO, |since| now - since)
    }

    /// Returns whether the database was available throughout the last [`reset_window`](Self::reset_window).
    pub(crate) fn covers_reset_window(&self, now: Instant) -> bool {
        self.steady_for(now) >= self.reset_window()
    }

    fn slot_timeout(&self) -> Duration {
        self.lease.max(HEARTBEAT_TIMEOUT)
    }

    fn must_withdraw(&self, state: &PresenceState) -> bool {
        // The last fifth of the lease is the time to notice the wait and to report it.
        state.is_withdrawn || state.pool_wait >= self.lease * 4 / 5
    }

    fn has_gap(&self, state: &PresenceState, now: Instant) -> bool {
        state.written_at.is_none_or(|at| (now - at).max(state.pool_wait) >= self.reset_window() / 6)
    }

    fn state(&self) -> MutexGuard<'_, PresenceState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[must_use]
pub(crate) struct LeaseGuard<'a>(&'a Presence);

impl Drop for LeaseGuard<'_> {
    fn drop(&mut self) {
        self.0.state().is_sending = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instance_is_unsteady_until_a_lease_after_an_outage() {
        let presence = Presence::new(Duration::from_secs(10));
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        presence.record_heartbeat(at(0));
        assert!(!presence.is_steady(at(2)) && presence.is_steady(at(3)) && !presence.is_steady(at(12)));
        for second in (12..30).step_by(2) {
            presence.record_heartbeat(at(second));
            assert_eq!(presence.is_steady(at(second)), second >= 22);
        }
    }

    #[test]
    fn instance_without_connections_gives_up_its_lease_and_then_its_slots() {
        let presence = Presence::new(Duration::from_secs(10));
        let start = Instant::now();
        presence.assignment.join();
        for second in 0..40 {
            let wait = Duration::from_secs(second);
            presence.set_pool_wait(wait);
            presence.record_heartbeat(start + wait);
            assert_eq!(presence.is_withdrawn(), second >= 8);
            assert_eq!(presence.assignment.id(start + wait).is_none(), second >= 30);
            assert_eq!(presence.is_cut_off(), second >= 30);
            assert!(!presence.covers_reset_window(start + wait));
        }
    }

    #[test]
    fn outage_restarts_the_reset_window() {
        let presence = Presence::new(Duration::from_secs(10));
        let start = Instant::now();
        for second in (0..40).chain(100..140) {
            let now = start + Duration::from_secs(second);
            assert_eq!(presence.covers_reset_window(now), second % 100 >= 30);
            presence.record_heartbeat(now);
        }
    }
}
