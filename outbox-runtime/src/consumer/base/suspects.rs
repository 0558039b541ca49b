//! Decides which events may have crashed an earlier instance of the consumer. Performs no I/O.
//!
//! Suppose that an event makes its handler abort the process. No failure is recorded, so the event is redelivered and
//! kills the next process too. The only evidence is the heartbeat row that each crashed instance leaves behind, here a
//! [`Peer`]. Later instances narrow the cause down in two steps:
//!
//! 1. After a crash, they *track* the events that are old enough to have caused it, by listing them in their own row
//!    while they run.
//! 2. An event that two crashed instances have listed is a *suspect*. It is *isolated*, which means that it runs alone,
//!    so that a further crash can be attributed to it.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    event::EventContext,
    store::inbox::instances::{HEARTBEAT_TIMEOUT, Peer},
};

/// How long events are tracked for each recent crash. A broker redelivers the events of a crashed instance only after a
/// timeout, so a backlog can come first.
const TRACKING_TIME: Duration = Duration::from_secs(30);
const MAX_TRACKING_TIME: Duration = Duration::from_mins(10);
/// An event is a suspect once it was running in this many crashes.
const MIN_CRASHES: usize = 2;
/// A peer with a shorter lifetime has written only its first heartbeat, so it may have died at startup.
const STARTUP_TIME: Duration = Duration::from_millis(500);

/// The precaution that an attempt needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precaution {
    /// The event must first be stored as running.
    Track,
    /// The event must run alone.
    Isolate,
}

#[derive(Debug, Default)]
pub(crate) struct Suspects {
    /// The number of crashes in which each event was running.
    crashes: HashMap<Uuid, usize>,
    /// No crashed instance was running after this time.
    crashed_by: Option<DateTime<Utc>>,
    /// How long tracking continues after `first_tracked_at`.
    tracking_time: Duration,
    first_tracked_at: Option<Instant>,
    /// The tracked events that this instance is running now.
    running: HashSet<Uuid>,
    /// Counts the changes to `running`, so that the caller can tell whether the instance's row is up to date.
    version: u64,
    is_suspended: bool,
}

/// Returns whether a peer may be dead, even if its heartbeat has not expired yet. Waiting for the expiry would leave a
/// crash loop with immediate restarts unrecorded for seconds. A *quiet* peer has suspended its heartbeats while idle,
/// so its row does not show whether it is alive.
pub(crate) fn may_have_crashed(peer: &Peer) -> bool {
    peer.has_crashed
        || peer.is_quiet
        || peer.lifetime < STARTUP_TIME
        || peer.isolated_event.is_some()
        || !peer.running_events.is_empty()
}

impl Suspects {
    /// Replaces the evidence with that of the `crashed` instances.
    pub(crate) fn set_crashed(&mut self, crashed: &[Peer]) {
        self.crashes.clear();
        for peer in crashed {
            for event_id in &peer.running_events {
                *self.crashes.entry(*event_id).or_default() += 1;
            }
            self.crashes.extend(peer.isolated_event.map(|event_id| (event_id, MIN_CRASHES)));
        }
        self.crashed_by = crashed.iter().map(|peer| Utc::now() - peer.silence.saturating_sub(HEARTBEAT_TIMEOUT)).max();
        self.tracking_time = MAX_TRACKING_TIME.min(crashed.iter().map(|_| TRACKING_TIME).sum());
    }

    pub(crate) fn is_active(&self) -> bool {
        self.crashed_by.is_some()
    }

    /// Sets whether events run without any precaution, as in a rebuild's single transaction.
    pub(crate) fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    /// Returns the precaution that the event needs, unless it is already being tracked.
    pub(crate) fn precaution(&self, event: &EventContext) -> Option<Precaution> {
        let crashed_by = self.crashed_by.filter(|_| !self.is_suspended)?;
        let crashes = self.crashes.get(&event.event_id).copied().unwrap_or(0);
        if crashes >= MIN_CRASHES {
            return Some(Precaution::Isolate);
        }
        // A time in the future shows that the producer's clock cannot be compared.
        let may_predate_crash = event.occurred_at <= crashed_by || event.occurred_at > Utc::now();
        let is_tracking = self.first_tracked_at.is_none_or(|at| at.elapsed() < self.tracking_time);
        ((crashes > 0 || (may_predate_crash && is_tracking)) && !self.running.contains(&event.event_id))
            .then_some(Precaution::Track)
    }

    /// Records that an attempt of a suspect has ended without a crash.
    pub(crate) fn acquit(&mut self, event_id: Uuid) {
        self.crashes.remove(&event_id);
    }

    pub(crate) fn begin_tracking(&mut self, events: &[Uuid]) {
        self.first_tracked_at.get_or_insert_with(Instant::now);
        self.running.extend(events);
        self.version += 1;
    }

    pub(crate) fn end_tracking(&mut self, events: &[Uuid]) {
        for event_id in events {
            self.running.remove(event_id);
        }
        self.version += 1;
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Returns the running events, and the version of that list.
    pub(crate) fn running(&self) -> (Vec<Uuid>, u64) {
        (self.running.iter().copied().collect(), self.version)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Envelope;

    /// Returns the precaution for event 7, which is five minutes old, after crashes with these running events.
    fn precaution(minutes_ago: u64, crashes: &[&[u128]]) -> Option<Precaution> {
        let mut event = Envelope::new("ledger.added", 1, serde_json::json!({}));
        event.context.event_id = Uuid::from_u128(7);
        event.context.occurred_at = Utc::now() - Duration::from_mins(5);
        let peer = |ids: &&[u128]| Peer {
            silence: Duration::from_mins(minutes_ago),
            running_events: ids.iter().copied().map(Uuid::from_u128).collect(),
            ..Peer::default()
        };
        let mut suspects = Suspects::default();
        suspects.set_crashed(&crashes.iter().map(peer).collect::<Vec<_>>());
        suspects.precaution(&event.context)
    }

    #[test]
    fn only_events_from_before_a_crash_are_tracked() {
        assert_eq!(precaution(1, &[]), None);
        assert_eq!(precaution(10, &[&[]]), None);
        assert_eq!(precaution(1, &[&[]]), Some(Precaution::Track));
    }

    #[test]
    fn event_is_isolated_only_if_it_was_running_in_several_crashes() {
        assert_eq!(precaution(1, &[&[], &[1, 2], &[3], &[7, 8]]), Some(Precaution::Track));
        assert_eq!(precaution(1, &[&[], &[6, 7], &[7, 8]]), Some(Precaution::Isolate));
    }
}
