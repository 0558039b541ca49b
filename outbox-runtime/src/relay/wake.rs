//! The only place where a relay waits: on signals, with a deadline.

use std::{future::Future, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until, timeout, timeout_at},
};

use super::Notifications;
use crate::{
    notify::{
        signal,
        signal::{Awaited, SignalCounters},
    },
    retention::cleanup::Rest,
};

/// Why the wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Woken {
    /// Events were committed.
    Committed,
    /// Events may be committed soon.
    Hinted,
    /// Somebody has changed a hold.
    Repaired,
    /// The relay is asked to stop.
    Stop,
    /// The time has come, or the status has changed.
    Deadline,
}

/// What the listener heard from other processes, and whether it hears anything.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Heard {
    pub(super) said: SignalCounters,
    pub(super) state: Notifications,
}

#[derive(Debug)]
pub(super) struct Wake {
    signals: watch::Receiver<SignalCounters>,
    seen: SignalCounters,
    hearing: watch::Receiver<Heard>,
    heard: Heard,
    stop: watch::Receiver<bool>,
    stopping: bool,
}

impl Wake {
    /// Without a listener the other end of `hearing` is gone.
    pub(super) fn new(stop: watch::Receiver<bool>, hearing: watch::Receiver<Heard>) -> Self {
        let signals = signal::listen();
        let seen = *signals.borrow();
        // What was heard by now is new to the relay.
        let heard = Heard { state: hearing.borrow().state.clone(), ..Heard::default() };
        Self { signals, seen, hearing, heard, stop, stopping: false }
    }

    /// Whether notifications arrive.
    pub(super) fn notifications(&self) -> &Notifications {
        &self.heard.state
    }

    /// Ends at the deadline at the latest. May be dropped and called again: no signal is lost.
    pub(super) async fn wait(&mut self, deadline: Instant) -> Woken {
        tokio::select! {
            // An error means that the handle is gone, which its drop has turned into an abort already.
            _ = self.stop.wait_for(|stop| *stop), if !self.stopping => {
                self.stopping = true;
                Woken::Stop
            }
            Ok(said) = self.signals.wait_for(|said| *said != self.seen) => {
                let said = *said;
                news(&mut self.seen, said)
            }
            Ok(heard) = self.hearing.wait_for(|heard| *heard != self.heard) => {
                self.heard.state.clone_from(&heard.state);
                news(&mut self.heard.said, heard.said)
            }
            () = sleep_until(deadline) => Woken::Deadline,
        }
    }
}

/// What is new in `said`, which is known from then on. A repair is news of its own: what else was said is found by the next
/// call.
fn news(known: &mut SignalCounters, said: SignalCounters) -> Woken {
    if said.repairs != known.repairs {
        known.repairs = said.repairs;
        return Woken::Repaired;
    }
    let before = std::mem::replace(known, said);
    if said.commits != before.commits {
        Woken::Committed
    } else if said.hints != before.hints {
        Woken::Hinted
    } else {
        Woken::Deadline
    }
}

/// How long the listener waits for an answer of the database.
#[cfg(feature = "postgres")]
pub(super) const LISTEN_PATIENCE: Duration = Duration::from_secs(10);

/// Between two tries of the listener.
#[cfg(feature = "postgres")]
pub(super) async fn pause(wait: Duration) {
    tokio::time::sleep(wait).await;
}

/// The outcome of `work`, or `None` after `limit`.
pub(super) async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Option<T> {
    timeout(limit, work).await.ok()
}

/// Until the deadline. `true`: somebody has asked to stop.
pub(crate) async fn pause_unless_stopped(deadline: Instant, stop: &mut watch::Receiver<bool>) -> bool {
    tokio::select! {
        biased;
        Ok(_) = stop.wait_for(|stop| *stop) => true,
        () = sleep_until(deadline) => false,
    }
}

/// The outcome of `work`, or `None` at the deadline: it may be waited for again.
pub(crate) async fn unless_done<F: Future + Unpin>(deadline: Instant, work: F) -> Option<F::Output> {
    timeout_at(deadline, work).await.ok()
}

/// Until the event's bell rings, at most so long.
pub(crate) async fn until_published(awaited: &Awaited, at_most: Duration) {
    // Either way it is time to look.
    let _ = timeout(at_most, awaited.rings()).await;
}

/// Pauses of a pass over old rows.
#[derive(Debug)]
pub(crate) struct Pauses(Option<watch::Receiver<bool>>);

impl Pauses {
    /// Until `stop` says so, or its sender is gone.
    pub(super) fn until(stop: watch::Receiver<bool>) -> Self {
        Self(Some(stop))
    }

    /// Nobody interrupts it.
    pub(crate) fn to_the_end() -> Self {
        Self(None)
    }
}

impl Rest for Pauses {
    async fn rest(&mut self, at_most: Duration) -> bool {
        let Some(stop) = &mut self.0 else {
            tokio::time::sleep(at_most).await;
            return false;
        };
        // An error means that the relay's handle is gone.
        timeout(at_most, stop.wait_for(|stop| *stop)).await.is_ok()
    }
}
