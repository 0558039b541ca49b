//! Publishes pending events to the feed, and finds the feed's end.

use std::mem;

use tokio::{sync::watch, time::Instant};

use super::{poll_schedule::PollOutcome, state::ReaderState};
use crate::{
    database_transport::{subscriber::Subscriber, tail::Tail},
    db::{Dialect, Reading, StoreError, WatchProbe},
    notify::{
        ListenerState,
        signal::{self, SignalCounters},
    },
    store::outbox::feed_writer::{self, FeedWriter},
    telemetry::metrics,
};

pub(super) struct FeedPoller {
    /// Signals the commits of this process.
    local: watch::Receiver<SignalCounters>,
    /// Signals the commits of other processes. Closed unless the transport listens.
    remote: watch::Receiver<ListenerState>,
    /// The number of hints from both channels before the last poll.
    seen_hints: (u64, u64),
    /// Set while the polls find nothing, so that the watch checks the feed and the queue.
    probe: WatchProbe,
}

impl FeedPoller {
    pub(super) fn new(probe: WatchProbe) -> Self {
        let remote = watch::channel(ListenerState::default()).1;
        Self { local: signal::subscribe(), remote, seen_hints: (0, 0), probe }
    }

    /// Starts listening for notifications on `direct`, unless a listener is running.
    #[cfg(feature = "postgres")]
    pub(super) fn listen(&mut self, db: &sea_orm::DatabaseConnection, direct: &sea_orm::DatabaseConnection) {
        if self.remote.has_changed().is_err() {
            let (sender, remote) = watch::channel(ListenerState::default());
            let timeout = super::state::STEP_TIMEOUT;
            crate::notify::listener::spawn(db.clone(), direct.clone(), "feed".into(), timeout, sender);
            self.remote = remote;
        }
    }

    /// Returns whether the watch has recently confirmed the known end of the feed, and found the queue empty.
    pub(super) fn is_idle(&self) -> bool {
        self.probe.is_idle()
    }

    /// Waits for a commit or a reading of the watch, and updates the schedule. Cancel safe.
    pub(super) async fn wait(&mut self, state: &mut ReaderState, now: Instant) {
        let is_paced = state.schedule.polls.is_paced(now);
        tokio::select! {
            biased;
            Ok(()) = self.local.changed(), if !is_paced => state.schedule.polls.poll_now(now),
            Ok(()) = self.remote.changed(), if !is_paced => state.schedule.polls.poll_now(now),
            reading = self.probe.next() => {
                let interval = state.shortest(|options| options.poll_interval);
                state.schedule.polls.record_reading(reading.map(Reading::is_due), interval);
            }
        }
    }

    /// Publishes one batch, updates the known end of the feed, and schedules the next poll.
    pub(super) async fn poll(&mut self, state: &mut ReaderState) -> Result<(), StoreError> {
        let hints = (self.local.borrow_and_update().hints, self.remote.borrow_and_update().signals.hints);
        // The first batch waits for the other consumers of the service, which could otherwise find older events.
        let may_publish = state.last.end > 1
            || state.subscribers.iter().any(Subscriber::may_publish)
            || state.tails.iter().any(Tail::are_peers_connected);
        let poll = state.feed_writer.poll(&state.db, state.last.id, may_publish).await?;
        if !poll.is_intact {
            if state.last.end > 0 {
                tracing::warn!("the database has restarted or lost transactions; resuming at the stored cursors");
            }
            state.feed_writer = FeedWriter::default();
            state.rewind(|_| true);
            state.tails.iter_mut().for_each(Tail::reset);
        }
        // A relay counts the events itself.
        if poll.published > 0 && !poll.has_fanout {
            metrics::count(&state.label, metrics::PUBLISHED, &[], poll.published as u64);
        }
        let outcome = PollOutcome {
            found: u64::try_from(poll.last.end - state.last.end).unwrap_or(0),
            has_more: poll.has_more,
            is_hinted: mem::replace(&mut self.seen_hints, hints) != hints,
        };
        state.last = poll.last;
        if outcome.found > 0 {
            self.probe.clear();
        }
        let interval = state.shortest(|options| options.poll_interval);
        let follow_up = state.schedule.polls.record_poll(outcome, interval, Instant::now());
        if follow_up.rechecks_queue {
            state.feed_writer.recheck();
        }
        if follow_up.sets_watch {
            self.probe.set(feed_writer::watch(Dialect::of(&state.db)?, &state.last));
        }
        Ok(())
    }
}
