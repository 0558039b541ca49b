//! Decides which events may have crashed an earlier instance. Performs no I/O.

use std::{collections::HashSet, time::Duration};

use chrono::{DateTime, Utc};
use tokio::time::Instant;
use uuid::Uuid;

use crate::{
    event::EventContext,
    store::inbox::instances::{HEARTBEAT_TIMEOUT, Peer},
};

/// How much longer the search lasts for each crash after the first. A broker redelivers the events of a crashed
/// instance only after a timeout, so a backlog can come first.
const SEARCH_STEP: Duration = Duration::from_secs(15);
const MAX_SEARCH_STEPS: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Suspects {
    /// These events stay suspects until an attempt ends.
    events: HashSet<Uuid>,
    /// No crashed instance was running after this time.
    crashed_by: Option<DateTime<Utc>>,
    /// The search ends once it has added this many more events and has lasted for `duration`.
    remaining: usize,
    duration: Duration,
    started_at: Option<Instant>,
}

impl Suspects {
    /// Starts a search if a peer has crashed. An instance runs up to `max_running` events at once.
    pub(super) fn new(peers: &[Peer], max_running: usize) -> Self {
        let crashed = peers.iter().filter(|peer| peer.has_crashed());
        Self {
            events: peers.iter().filter_map(|peer| peer.isolated_event).collect(),
            crashed_by: crashed.clone().map(|peer| Utc::now() - peer.silence.saturating_sub(HEARTBEAT_TIMEOUT)).max(),
            remaining: max_running,
            duration: crashed.skip(1).take(MAX_SEARCH_STEPS).map(|_| SEARCH_STEP).sum(),
            started_at: None,
        }
    }

    pub(super) fn contains(&self, event: &EventContext) -> bool {
        let is_searching = self.remaining > 0 || self.started_at.is_some_and(|at| at.elapsed() < self.duration);
        // A time in the future shows that the producer's clock cannot be compared.
        let may_precede = |crash: DateTime<Utc>| event.occurred_at <= crash || event.occurred_at > Utc::now();
        self.events.contains(&event.event_id) || (is_searching && self.crashed_by.is_some_and(may_precede))
    }

    pub(super) fn insert(&mut self, event_id: Uuid) {
        if self.events.insert(event_id) {
            self.remaining = self.remaining.saturating_sub(1);
            self.started_at.get_or_insert_with(Instant::now);
        }
    }

    pub(super) fn remove(&mut self, event_id: Uuid) {
        self.events.remove(&event_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::Envelope;

    #[test]
    fn search_needs_a_crash_and_lasts_longer_after_several() {
        let mut event = Envelope::new("ledger.added", 1, serde_json::json!({}));
        event.context.occurred_at = Utc::now() - Duration::from_mins(5);
        let search = |silences: &[u64]| {
            let lifetime = Duration::from_hours(1);
            let peer = |seconds: &u64| Peer {
                silence: Duration::from_secs(*seconds),
                lifetime,
                isolated_event: None,
                instance_id: Uuid::nil(),
            };
            let mut suspects = Suspects::new(&silences.iter().map(peer).collect::<Vec<_>>(), 1);
            let at_first = suspects.contains(&event.context);
            suspects.insert(Uuid::from_u128(7));
            (at_first, suspects.contains(&event.context))
        };
        assert_eq!(search(&[9, 9]), (false, false));
        assert_eq!(search(&[600, 600]), (false, false));
        assert_eq!(search(&[9, 60]), (true, false));
        assert_eq!(search(&[60, 60]), (true, true));
    }
}
