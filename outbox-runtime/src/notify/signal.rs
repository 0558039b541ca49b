//! "Something was committed", "this was published": from those who did it to whoever waits in the same process.
//!
//! It carries no data and may be lost without harm: polling is the truth.

use std::{
    collections::HashMap,
    sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError, Weak},
};

use tokio::sync::{Notify, watch};
use uuid::Uuid;

/// How often each was said since the program started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SignalCounters {
    /// A transaction of ours with events in it has committed.
    pub(crate) commits: u64,
    /// Events were appended in somebody else's transaction, which may commit soon.
    pub(crate) hints: u64,
    /// A hold was changed by a repair.
    pub(crate) repairs: u64,
}

static SAID: LazyLock<watch::Sender<SignalCounters>> = LazyLock::new(|| watch::Sender::new(SignalCounters::default()));

pub(crate) fn committed() {
    SAID.send_modify(|said| said.commits = said.commits.wrapping_add(1));
}

pub(crate) fn hinted() {
    SAID.send_modify(|said| said.hints = said.hints.wrapping_add(1));
}

pub(crate) fn repaired() {
    SAID.send_modify(|said| said.repairs = said.repairs.wrapping_add(1));
}

pub(crate) fn listen() -> watch::Receiver<SignalCounters> {
    SAID.subscribe()
}

/// Events whose publication somebody in this process waits for.
static AWAITED: LazyLock<Mutex<HashMap<Uuid, Vec<Weak<Notify>>>>> = LazyLock::new(Mutex::default);

/// Rings when a relay of this process has published the event; until it is dropped.
#[derive(Debug)]
pub(crate) struct Awaited {
    event_id: Uuid,
    bell: Arc<Notify>,
}

impl Awaited {
    pub(crate) fn new(event_id: Uuid) -> Self {
        let bell = Arc::new(Notify::new());
        awaited().entry(event_id).or_default().push(Arc::downgrade(&bell));
        Self { event_id, bell }
    }

    /// Since the last call. May be dropped and called again.
    pub(crate) async fn rings(&self) {
        self.bell.notified().await;
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        let mut awaited = awaited();
        if let Some(bells) = awaited.get_mut(&self.event_id) {
            bells.retain(|bell| bell.as_ptr() != Arc::as_ptr(&self.bell));
            if bells.is_empty() {
                awaited.remove(&self.event_id);
            }
        }
    }
}

/// A relay has deleted their pending rows.
pub(crate) fn published(event_ids: impl Iterator<Item = Uuid>) {
    let awaited = awaited();
    if awaited.is_empty() {
        return;
    }
    for bell in event_ids.filter_map(|event_id| awaited.get(&event_id)).flatten().filter_map(Weak::upgrade) {
        bell.notify_one();
    }
}

/// Nothing that is done under the lock can panic half-way.
fn awaited() -> MutexGuard<'static, HashMap<Uuid, Vec<Weak<Notify>>>> {
    AWAITED.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_who_waits_for_the_event_hears_of_it() {
        let [first, other] = [Uuid::now_v7(), Uuid::now_v7()];
        let (a, b, c) = (Awaited::new(first), Awaited::new(first), Awaited::new(other));
        published([first].into_iter());
        // It may be said before somebody waits.
        assert!(a.rings().now_or_never().is_some() && b.rings().now_or_never().is_some());
        assert!(c.rings().now_or_never().is_none());
        drop((a, c));
        published([first].into_iter());
        assert!(b.rings().now_or_never().is_some());
        drop(b);
        assert!(!awaited().contains_key(&first) && !awaited().contains_key(&other));
    }
}
