//! Checks for the tails whether events reach the feed at all.
//!
//! A subscriber's own subscription ensures that. A tail has none, so a relay could take every event while the feed
//! only looked idle.

use tokio::time::Instant;

use super::state::ReaderState;
use crate::{
    database_transport::tail::Tail,
    db::{Reading, StoreError, WatchProbe},
    store::outbox::subscriptions,
};

pub(super) struct UsageWatch {
    /// Set while there are tails.
    probe: WatchProbe,
    /// The result of the last check. `None` while there are no tails.
    is_used: Option<bool>,
    is_outdated: bool,
}

impl UsageWatch {
    pub(super) fn new(probe: WatchProbe) -> Self {
        Self { probe, is_used: None, is_outdated: false }
    }

    /// Waits for a reading of the watch, and makes a check due unless it confirms the last one. Cancel safe.
    pub(super) async fn wait(&mut self) {
        self.is_outdated |= self.probe.next().await.is_none_or(Reading::is_due);
    }

    /// Returns whether a tail needs a check, or the last one has left.
    pub(super) fn is_due(&self, state: &ReaderState) -> bool {
        if state.tails.is_empty() { self.is_used.is_some() } else { self.is_used.is_none() || self.is_outdated }
    }

    /// Queries the database, and makes a poll due, after which the tails get the result.
    pub(super) async fn check(&mut self, state: &mut ReaderState) -> Result<(), StoreError> {
        if state.tails.is_empty() {
            self.probe.clear();
            self.is_used = None;
            return Ok(());
        }
        // The consumers of a new service are about to subscribe.
        let is_starting = !state.tails.iter().all(Tail::are_peers_connected);
        let is_used = is_starting || subscriptions::feed_state(&state.db).await?.receives_events();
        (self.is_used, self.is_outdated) = (Some(is_used), false);
        self.probe.set(subscriptions::watch_usage(is_used));
        state.schedule.polls.poll_now(Instant::now());
        Ok(())
    }

    /// Passes the result of a successful poll to the tails.
    pub(super) fn update_tails(&self, state: &mut ReaderState) {
        for tail in &mut state.tails {
            if self.is_used == Some(true) {
                tail.follow(state.last.end);
            } else {
                tail.report_unused_feed();
            }
        }
    }
}
