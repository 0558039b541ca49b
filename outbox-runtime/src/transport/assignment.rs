//! Lets a consumer's loop decide when its instance has slots of the feed.
//!
//! A consumer's heartbeats cannot tell the feed which instances exist, because the inbox may be in another database,
//! and a source can be read without a consumer. The feed therefore keeps its own membership rows. They must still
//! follow the instance, so a source has slots only while the loop grants them in memory and the heartbeat succeeds.
//!
//! The slots are held for an *assignment*. Each assignment starts at the stored cursors with an empty buffer, so the
//! loop can drop any delivery of an earlier assignment without reordering the events.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::{sync::Notify, time::Instant};

/// Written by one instance of a consumer, and read by the database transport.
#[derive(Debug, Default)]
pub(crate) struct Assignment(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    id: u64,
    is_held: bool,
    valid_until: Option<Instant>,
    reader: Arc<Notify>,
}

impl Assignment {
    /// Starts a new assignment, which ends the current one.
    pub(crate) fn join(&self) {
        let mut state = self.state();
        state.id += 1;
        state.is_held = true;
        state.reader.notify_one();
    }

    pub(crate) fn leave(&self) {
        let mut state = self.state();
        state.is_held = false;
        state.reader.notify_one();
    }

    /// Records a heartbeat. The transport has its own task and connections, so it would otherwise keep the slots of an
    /// instance that is blocked or cannot reach its inbox.
    pub(crate) fn renew(&self, until: Instant) {
        self.state().valid_until = Some(until);
    }

    /// Returns the ID of the current assignment, or `None` if the instance must have no slots.
    pub(crate) fn id(&self, now: Instant) -> Option<u64> {
        let state = self.state();
        (state.is_held && Some(now) < state.valid_until).then_some(state.id)
    }

    /// Wakes `reader` when an assignment starts or ends.
    pub(crate) fn watch(&self, reader: Arc<Notify>) {
        self.state().reader = reader;
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
