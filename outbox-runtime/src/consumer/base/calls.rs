//! Tracks an instance's external calls, so that the loop can tell a long step from a job that is stuck.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::time::Instant;

/// The external calls of one instance.
#[derive(Debug, Default)]
pub(crate) struct Calls(Mutex<CallsState>);

#[derive(Debug, Default)]
struct CallsState {
    /// One for each running call.
    deadlines: Vec<Instant>,
    last_ended_at: Option<Instant>,
}

impl Calls {
    /// Records a call until the result is dropped.
    pub(crate) fn start(self: &Arc<Self>, deadline: Instant) -> CallGuard {
        self.state().deadlines.push(deadline);
        CallGuard { calls: Arc::clone(self), deadline }
    }

    /// Returns the latest time, up to `now`, at which a call was running within its timeout.
    ///
    /// A closure that stops polling its step keeps the guard, so only the deadline limits such a call.
    pub(crate) fn last_active_at(&self, now: Instant) -> Option<Instant> {
        let state = self.state();
        state.deadlines.iter().map(|deadline| now.min(*deadline)).max().max(state.last_ended_at)
    }

    fn state(&self) -> MutexGuard<'_, CallsState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[must_use]
pub(crate) struct CallGuard {
    calls: Arc<Calls>,
    deadline: Instant,
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        let mut state = self.calls.state();
        if let Some(index) = state.deadlines.iter().position(|deadline| *deadline == self.deadline) {
            state.deadlines.swap_remove(index);
        }
        state.last_ended_at = Some(Instant::now());
    }
}
