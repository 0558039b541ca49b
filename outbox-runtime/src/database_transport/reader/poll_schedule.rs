//! Decides when the reader polls the queue and the feed. Performs no I/O and never reads a clock.
//!
//! A commit causes a poll, and further polls follow with growing delays. Once the delays approach the period of the
//! [watch](crate::db::WatchProbe), which checks for the work of all idle loops in one statement, the reader polls only
//! when the watch shows work or fails.

use std::{mem, time::Duration};

use tokio::time::Instant;

use crate::{backoff::Backoff, db::tick};

const MIN_DELAY: Duration = Duration::from_millis(5);
/// The longest pause in milliseconds after a poll that found events.
const MAX_PACE: u64 = 20;
/// How long after the last event the watch begins to check the feed.
const WATCH_AFTER: Duration = Duration::from_millis(250);

/// The result of a successful poll.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct PollOutcome {
    /// The number of events by which the feed has grown.
    pub(super) found: u64,
    /// Whether the poll has left events in the queue.
    pub(super) has_more: bool,
    /// Whether a hint has announced a commit since the previous poll.
    pub(super) is_hinted: bool,
}

/// The actions that must follow a poll.
#[derive(Debug)]
pub(super) struct PollFollowUp {
    /// The watch has shown work that the poll did not find, so the queue's positions may have been reset.
    pub(super) rechecks_queue: bool,
    pub(super) sets_watch: bool,
}

/// The `interval` of each method is the shortest `poll_interval` among the sources.
#[derive(Debug)]
pub(super) struct FeedPollSchedule {
    delays: Backoff,
    /// `None` while the reader waits for the watch.
    poll_at: Option<Instant>,
    /// Until this time, commits do not cause a poll, so that they share a batch.
    paced_until: Instant,
    /// When a poll last emptied the queue.
    polled_at: Instant,
    /// When a poll last found events.
    found_at: Instant,
    /// Whether the watch has shown work since the last poll.
    expects_events: bool,
}

impl FeedPollSchedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            delays: Backoff::new(MIN_DELAY, MIN_DELAY),
            poll_at: Some(now),
            paced_until: now,
            polled_at: now,
            found_at: now,
            expects_events: false,
        }
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.poll_at.is_some_and(|at| at.max(self.paced_until) <= now)
    }

    pub(super) fn is_paced(&self, now: Instant) -> bool {
        now < self.paced_until
    }

    pub(super) fn has_polled_since(&self, time: Instant) -> bool {
        self.polled_at >= time
    }

    /// Returns the end of the current pause, or else the time of the next poll.
    pub(super) fn wake_at(&self, now: Instant) -> Option<Instant> {
        if self.is_paced(now) { Some(self.paced_until) } else { self.poll_at }
    }

    /// Makes a poll due, even during a pause.
    pub(super) fn poll_now(&mut self, now: Instant) {
        (self.poll_at, self.paced_until) = (Some(now), now);
    }

    pub(super) fn restart_backoff(&mut self, interval: Duration) {
        self.delays = Backoff::new(MIN_DELAY, interval);
    }

    /// Makes sure that a poll follows, because nothing else would show whether the outage has ended.
    pub(super) fn record_outage(&mut self, now: Instant) {
        self.poll_at.get_or_insert(now);
    }

    /// Schedules a poll, unless the watch has found no work. `shows_work` is `None` if the watch has failed.
    pub(super) fn record_reading(&mut self, shows_work: Option<bool>, interval: Duration) {
        if shows_work != Some(false) {
            self.expects_events |= shows_work.is_some();
            let allowed_at = self.polled_at + interval.saturating_sub(tick::PERIOD);
            self.poll_at = self.poll_at.into_iter().chain([allowed_at]).min();
        }
    }

    /// Schedules the next poll. It stays due until the queue is empty.
    pub(super) fn record_poll(&mut self, outcome: PollOutcome, interval: Duration, now: Instant) -> PollFollowUp {
        let PollOutcome { found, has_more, is_hinted } = outcome;
        let rechecks_queue = mem::take(&mut self.expects_events) && found == 0 && !has_more;
        // A commit follows a hint, and other processes may continue to save.
        if is_hinted || found > 0 || rechecks_queue {
            self.restart_backoff(interval);
        }
        if found > 0 {
            self.found_at = now;
        }
        if has_more {
            return PollFollowUp { rechecks_queue, sets_watch: false };
        }
        // The pause grows above 1,000 events per second, and ends below that.
        self.paced_until = now + Duration::from_millis(found.saturating_sub(1).min(MAX_PACE));
        self.polled_at = now;
        let delay = self.delays.next();
        self.poll_at = (interval < tick::PERIOD || delay < tick::PERIOD / 2).then(|| now + delay);
        // The watch reads the whole queue, in which a long transaction can keep many deleted rows.
        PollFollowUp { rechecks_queue, sets_watch: self.poll_at.is_none() || now - self.found_at >= WATCH_AFTER }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = tick::PERIOD;
    const EMPTY: PollOutcome = PollOutcome { found: 0, has_more: false, is_hinted: false };

    /// Returns a schedule that waits for the watch after a poll at `now`.
    fn idle(interval: Duration, now: Instant) -> FeedPollSchedule {
        let mut schedule = FeedPollSchedule::new(now);
        schedule.restart_backoff(interval);
        for _ in 0..8 {
            schedule.record_poll(EMPTY, interval, now);
        }
        assert_eq!(schedule.wake_at(now), None);
        schedule
    }

    #[test]
    fn idle_reader_polls_only_if_the_watch_shows_work_or_fails() {
        let now = Instant::now();
        for (shows_work, is_due) in [(Some(false), false), (Some(true), true), (None, true)] {
            let mut schedule = idle(INTERVAL, now);
            schedule.record_reading(shows_work, INTERVAL);
            assert_eq!(schedule.is_due(now), is_due, "{shows_work:?}");
        }
    }

    #[test]
    fn long_interval_delays_the_poll_after_a_reading() {
        let now = Instant::now();
        let mut schedule = idle(INTERVAL * 10, now);
        schedule.record_reading(Some(true), INTERVAL * 10);
        assert_eq!(schedule.wake_at(now), Some(now + INTERVAL * 9));
    }

    #[test]
    fn short_interval_is_not_left_to_the_watch() {
        let (interval, now) = (INTERVAL * 9 / 10, Instant::now());
        let mut schedule = FeedPollSchedule::new(now);
        schedule.restart_backoff(interval);
        for _ in 0..20 {
            schedule.record_poll(EMPTY, interval, now);
            assert!(!schedule.is_due(now) && schedule.is_due(now + interval));
        }
    }

    #[test]
    fn event_or_hint_restarts_the_backoff() {
        let now = Instant::now();
        for outcome in [PollOutcome { found: 1, ..EMPTY }, PollOutcome { is_hinted: true, ..EMPTY }] {
            let mut schedule = idle(INTERVAL, now);
            schedule.record_poll(outcome, INTERVAL, now);
            assert!(schedule.is_due(now + MIN_DELAY * 3), "{outcome:?}");
        }
    }

    #[test]
    fn pause_grows_with_the_batch_up_to_a_limit() {
        let now = Instant::now();
        for (found, millis) in [(1, 0), (2, 1), (15, 14), (1_000, MAX_PACE)] {
            let mut schedule = FeedPollSchedule::new(now);
            schedule.record_poll(PollOutcome { found, ..EMPTY }, INTERVAL, now);
            let pause = schedule.wake_at(now).filter(|_| schedule.is_paced(now)).map(|at| at - now);
            assert_eq!(pause.unwrap_or_default(), Duration::from_millis(millis));
            schedule.poll_now(now);
            assert!(schedule.is_due(now));
        }
    }

    #[test]
    fn backlog_is_polled_without_a_pause_or_the_watch() {
        let now = Instant::now();
        let mut schedule = FeedPollSchedule::new(now);
        let follow_up = schedule.record_poll(PollOutcome { found: 1_000, has_more: true, ..EMPTY }, INTERVAL, now);
        assert!(schedule.is_due(now) && !follow_up.sets_watch);
    }

    #[test]
    fn watch_begins_some_time_after_the_last_event_or_when_polling_ends() {
        let now = Instant::now();
        assert!(idle(INTERVAL, now).record_poll(EMPTY, INTERVAL, now).sets_watch);
        let (mut schedule, later) = (FeedPollSchedule::new(now), now + INTERVAL);
        assert!(!schedule.record_poll(PollOutcome { found: 1, ..EMPTY }, INTERVAL, later).sets_watch);
        assert!(!schedule.record_poll(EMPTY, INTERVAL, later + WATCH_AFTER / 2).sets_watch);
        assert!(schedule.record_poll(EMPTY, INTERVAL, later + WATCH_AFTER).sets_watch);
    }

    #[test]
    fn queue_is_rechecked_once_if_a_poll_misses_the_work_that_the_watch_showed() {
        let now = Instant::now();
        for (shows_work, found, expected) in [(Some(true), 0, true), (Some(true), 1, false), (None, 0, false)] {
            let mut schedule = idle(INTERVAL, now);
            schedule.record_reading(shows_work, INTERVAL);
            assert_eq!(schedule.record_poll(PollOutcome { found, ..EMPTY }, INTERVAL, now).rechecks_queue, expected);
            assert!(!schedule.record_poll(EMPTY, INTERVAL, now).rechecks_queue);
        }
    }

    #[test]
    fn outage_makes_an_idle_reader_poll() {
        let now = Instant::now();
        let mut schedule = idle(INTERVAL, now);
        schedule.record_outage(now);
        assert!(schedule.is_due(now));
    }
}
