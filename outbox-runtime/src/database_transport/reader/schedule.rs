//! Decides when each job of the reader is due. Performs no I/O and never reads a clock.

use std::time::Duration;

use tokio::time::Instant;

use super::poll_schedule::FeedPollSchedule;
use crate::db::tick;

/// How often cursors are stored while they change, and how often maintenance runs while it leaves work.
const STORE_INTERVAL: Duration = Duration::from_millis(250);
const MAX_MAINTENANCE_INTERVAL: Duration = Duration::from_secs(30);
/// The reader is idle after this long without events.
const IDLE_AFTER: Duration = Duration::from_secs(1);
/// How long the reader keeps its own connections after it has read two pages without becoming idle.
const BUSY_FOR: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct ReaderSchedule {
    pub(super) polls: FeedPollSchedule,
    /// When the last page was requested.
    read_at: Option<Instant>,
    busy_until: Instant,
    /// When the changed cursors are stored next.
    store_at: Instant,
    /// From this time, a store includes the unchanged cursors, which shows that their instances are alive.
    heartbeat_at: Instant,
    maintain_at: Instant,
    /// When the last maintenance ended, if it has left no work.
    maintained_at: Option<Instant>,
}

impl ReaderSchedule {
    /// Returns a schedule in which every job is due.
    pub(super) fn new(now: Instant) -> Self {
        Self {
            polls: FeedPollSchedule::new(now),
            read_at: None,
            busy_until: now,
            store_at: now,
            heartbeat_at: now,
            maintain_at: now,
            maintained_at: None,
        }
    }

    /// Returns when the reader must wake. Maintenance waits for a turn that has another cause.
    pub(super) fn next_turn(&self, now: Instant) -> Instant {
        self.polls.wake_at(now).map_or(self.store_at, |at| at.min(self.store_at))
    }

    /// Returns whether the reader should stay off the connection that the heartbeats of the process share.
    pub(super) fn is_busy(&self, now: Instant) -> bool {
        now < self.busy_until
    }

    pub(super) fn record_read(&mut self, now: Instant) {
        if self.read_at.replace(now).is_some_and(|at| now - at < IDLE_AFTER) {
            self.busy_until = now + BUSY_FOR;
        }
    }

    pub(super) fn is_store_due(&self, now: Instant) -> bool {
        self.store_at <= now
    }

    pub(super) fn is_heartbeat_due(&self, now: Instant) -> bool {
        self.heartbeat_at <= now
    }

    pub(super) fn store_now(&mut self, now: Instant) {
        self.store_at = now;
    }

    pub(super) fn heartbeat_now(&mut self, now: Instant) {
        (self.heartbeat_at, self.store_at) = (now, now);
    }

    pub(super) fn record_heartbeat(&mut self, next_at: Instant) {
        self.heartbeat_at = next_at;
    }

    /// Schedules the next store after one that began at `started_at`.
    ///
    /// The slots must be divided again at `rebalance_at`, which takes a heartbeat. The first quiet cursor must be
    /// renewed at `renew_at`.
    pub(super) fn record_store(&mut self, started_at: Instant, rebalance_at: Instant, renew_at: Option<Instant>) {
        self.heartbeat_at = self.heartbeat_at.min(rebalance_at);
        self.store_at = renew_at.into_iter().fold(self.heartbeat_at.min(started_at + STORE_INTERVAL), Instant::min);
    }

    /// Returns whether maintenance is due. It is rare while no cursor needs heartbeats (`is_quiet`) and nothing polls.
    pub(super) fn is_maintenance_due(&self, is_quiet: bool, now: Instant) -> bool {
        let idle_since = self.maintained_at.filter(|at| is_quiet && !self.polls.has_polled_since(*at));
        idle_since.map_or(self.maintain_at, |at| at + tick::CHORE_INTERVAL) <= now
    }

    pub(super) fn begin_maintenance(&mut self) {
        self.maintained_at = None;
    }

    /// Schedules the next regular maintenance, even if the rest of the current one fails.
    pub(super) fn postpone_maintenance(&mut self, lease: Duration, now: Instant) {
        self.maintain_at = now + MAX_MAINTENANCE_INTERVAL.min(lease * 3);
    }

    pub(super) fn finish_maintenance(&mut self, has_more: bool, now: Instant) {
        if has_more {
            self.maintain_at = now + STORE_INTERVAL;
        } else {
            self.maintained_at = Some(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::poll_schedule::PollOutcome, *};

    const LEASE: Duration = Duration::from_secs(5);

    #[test]
    fn reader_wakes_for_the_earlier_of_a_poll_and_a_store() {
        let now = Instant::now();
        let mut schedule = ReaderSchedule::new(now);
        schedule.record_heartbeat(now + LEASE);
        schedule.record_store(now, now + LEASE, None);
        assert_eq!(schedule.next_turn(now), now);
        schedule.polls.poll_now(now + LEASE);
        assert_eq!(schedule.next_turn(now), now + STORE_INTERVAL);
    }

    #[test]
    fn expiring_peer_brings_the_heartbeat_forward_and_a_renewal_only_the_store() {
        let now = Instant::now();
        let (soon, late) = (now + STORE_INTERVAL / 2, now + LEASE);
        for (rebalance_at, renew_at, expected) in
            [(late, None, (false, false)), (soon, None, (true, true)), (late, Some(soon), (true, false))]
        {
            let mut schedule = ReaderSchedule::new(now);
            schedule.record_heartbeat(late);
            schedule.record_store(now, rebalance_at, renew_at);
            assert_eq!((schedule.is_store_due(soon), schedule.is_heartbeat_due(soon)), expected);
        }
    }

    #[test]
    fn only_pages_in_quick_succession_make_the_reader_busy() {
        let start = Instant::now();
        let mut schedule = ReaderSchedule::new(start);
        schedule.record_read(start);
        schedule.record_read(start + IDLE_AFTER);
        assert!(!schedule.is_busy(start + IDLE_AFTER));
        let now = start + IDLE_AFTER * 3 / 2;
        schedule.record_read(now);
        assert!(schedule.is_busy(now + BUSY_FOR / 2) && !schedule.is_busy(now + BUSY_FOR));
    }

    /// Returns a schedule whose maintenance has ended at the returned time.
    fn maintained(has_more: bool) -> (ReaderSchedule, Instant) {
        let start = Instant::now();
        let (mut schedule, now) = (ReaderSchedule::new(start), start + LEASE);
        schedule.begin_maintenance();
        schedule.postpone_maintenance(LEASE, now);
        schedule.finish_maintenance(has_more, now);
        (schedule, now)
    }

    #[test]
    fn maintenance_is_rare_while_the_reader_is_quiet_and_does_not_poll() {
        let (mut schedule, now) = maintained(false);
        assert!(!schedule.is_maintenance_due(false, now + LEASE * 2));
        assert!(schedule.is_maintenance_due(false, now + LEASE * 3));
        assert!(!schedule.is_maintenance_due(true, now + tick::CHORE_INTERVAL / 2));
        assert!(schedule.is_maintenance_due(true, now + tick::CHORE_INTERVAL));
        schedule.polls.record_poll(PollOutcome::default(), tick::PERIOD, now);
        assert!(schedule.is_maintenance_due(true, now + LEASE * 3));
    }

    #[test]
    fn unfinished_maintenance_is_repeated_even_if_the_reader_is_quiet() {
        let (schedule, now) = maintained(true);
        assert!(!schedule.is_maintenance_due(true, now) && schedule.is_maintenance_due(true, now + STORE_INTERVAL));

        let (mut failed, now) = maintained(false);
        failed.begin_maintenance();
        assert!(failed.is_maintenance_due(true, now + LEASE * 3));
    }
}
