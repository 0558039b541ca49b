//! Process-wide signals for commits, repairs and publications.
//!
//! Signals only shorten waits. Receivers also poll the database, so a lost or spurious signal is harmless.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak},
};

use tokio::sync::{Notify, watch};
use uuid::Uuid;

/// Wrapping counts of each signal. Receivers detect signals by comparing with an earlier value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SignalCounters {
    pub(crate) commits: u64,
    pub(crate) hints: u64,
    pub(crate) repairs: u64,
}

static COUNTERS: LazyLock<watch::Sender<SignalCounters>> =
    LazyLock::new(|| watch::Sender::new(SignalCounters::default()));

/// Signals that a transaction containing events has committed.
pub(crate) fn committed() {
    COUNTERS.send_modify(|counters| counters.commits = counters.commits.wrapping_add(1));
}

/// Signals that events were appended in a caller's transaction, whose commit the library cannot observe.
pub(crate) fn hinted() {
    COUNTERS.send_modify(|counters| counters.hints = counters.hints.wrapping_add(1));
}

/// Signals that a repair has changed a hold.
pub(crate) fn repaired() {
    COUNTERS.send_modify(|counters| counters.repairs = counters.repairs.wrapping_add(1));
}

pub(crate) fn subscribe() -> watch::Receiver<SignalCounters> {
    COUNTERS.subscribe()
}

static WAITERS: LazyLock<Mutex<HashMap<Uuid, Vec<Weak<Notify>>>>> = LazyLock::new(Mutex::default);

/// Waits for this process to publish an event. Unregisters itself on drop.
#[derive(Debug)]
pub(crate) struct PublishWaiter {
    event_id: Uuid,
    notify: Arc<Notify>,
}

impl PublishWaiter {
    pub(crate) fn new(event_id: Uuid) -> Self {
        let notify = Arc::new(Notify::new());
        lock_waiters().entry(event_id).or_default().push(Arc::downgrade(&notify));
        Self { event_id, notify }
    }

    /// Waits for a publication signal, or consumes one sent before the call. Cancel safe.
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
    }
}

impl Drop for PublishWaiter {
    fn drop(&mut self) {
        let mut waiters = lock_waiters();
        if let Some(entries) = waiters.get_mut(&self.event_id) {
            entries.retain(|entry| entry.as_ptr() != Arc::as_ptr(&self.notify));
            if entries.is_empty() {
                waiters.remove(&self.event_id);
            }
        }
    }
}

/// Wakes the waiters for `event_ids`. Call this after deleting their pending rows.
pub(crate) fn published(event_ids: impl Iterator<Item = Uuid>) {
    let waiters = lock_waiters();
    if waiters.is_empty() {
        return;
    }
    for notify in event_ids.filter_map(|event_id| waiters.get(&event_id)).flatten().filter_map(Weak::upgrade) {
        notify.notify_one();
    }
}

fn lock_waiters() -> MutexGuard<'static, HashMap<Uuid, Vec<Weak<Notify>>>> {
    // A panic cannot leave the map inconsistent.
    WAITERS.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn publication_wakes_only_waiters_for_that_event() {
        let [first, other] = [Uuid::now_v7(), Uuid::now_v7()];
        let (a, b, c) = (PublishWaiter::new(first), PublishWaiter::new(first), PublishWaiter::new(other));
        published([first].into_iter());
        // A signal sent before `wait` is not lost.
        assert!(a.wait().now_or_never().is_some() && b.wait().now_or_never().is_some());
        assert!(c.wait().now_or_never().is_none());
        drop((a, c));
        published([first].into_iter());
        assert!(b.wait().now_or_never().is_some());
        drop(b);
        assert!(!lock_waiters().contains_key(&first) && !lock_waiters().contains_key(&other));
    }
}
