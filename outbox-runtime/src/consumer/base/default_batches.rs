//! Decides whether a projection without a `batch_size` batches, and how many events. Performs no I/O.
//!
//! A batch records its events before it calls their handlers, so it cannot commit a part of them at a deadline. Its size
//! is therefore predicted from the previous transaction, and it rolls back if that prediction was far too high.
//!
//! A slow batch with an explicit size is terminated, because other writers may be waiting for its locks. A projection
//! is the only writer of its tables, so a slow default batch can wait and roll back between two handlers.

use std::time::Duration;

use tokio::time::Instant;

use super::config::MAX_BATCH_SIZE;

pub(crate) const HANDLER_OBSTACLE: &str =
    "a handler changes a setting, creates a savepoint, or runs a procedure or `DO` block";

const INITIAL_SIZE: usize = 16;
/// A measurement justifies a batch of at most this many times its size.
const GROWTH: usize = 4;
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(crate) struct DefaultBatches {
    is_sqlite: bool,
    size: usize,
    checked_at: Option<Instant>,
    table_obstacle: Option<String>,
    /// Whether a handler has needed its own transaction. This lasts as long as the instance.
    is_disabled: bool,
}

impl DefaultBatches {
    pub(crate) fn new(is_sqlite: bool) -> Self {
        Self { is_sqlite, size: INITIAL_SIZE, checked_at: None, table_obstacle: None, is_disabled: false }
    }

    /// Returns the size of the next batch. Only a batch checks the tables, so an outdated obstacle allows one.
    pub(crate) fn size(&self, now: Instant) -> usize {
        if self.obstacle().is_some() && !self.needs_check(now) { 1 } else { self.size }
    }

    pub(crate) fn obstacle(&self) -> Option<&str> {
        if self.is_disabled { Some(HANDLER_OBSTACLE) } else { self.table_obstacle.as_deref() }
    }

    pub(crate) fn is_disabled(&self) -> bool {
        self.is_disabled
    }

    pub(crate) fn needs_check(&self, now: Instant) -> bool {
        !self.is_disabled && self.checked_at.is_none_or(|at| at + CHECK_INTERVAL <= now)
    }

    pub(crate) fn record_check(&mut self, obstacle: Option<String>, now: Instant) {
        self.table_obstacle = obstacle;
        self.checked_at = Some(now);
    }

    pub(crate) fn expire_check(&mut self) {
        self.checked_at = None;
    }

    pub(crate) fn disable(&mut self) {
        self.is_disabled = true;
    }

    /// Returns the time after which a batch rolls back instead of calling another handler.
    pub(crate) fn time_limit(&self) -> Duration {
        if self.is_sqlite { 2 * self.target() } else { 10 * self.target() }
    }

    fn target(&self) -> Duration {
        Duration::from_millis(if self.is_sqlite { 50 } else { 100 })
    }

    /// Records that this many events took `elapsed`. Single deliveries count too, so a size of 1 can grow again.
    pub(crate) fn record_speed(&mut self, events: usize, elapsed: Duration) {
        let fitting = self.target().as_micros() * events as u128 / elapsed.as_micros().max(1);
        let justified = self.size.max(events * GROWTH);
        self.size = usize::try_from(fitting).unwrap_or(usize::MAX).min(justified).clamp(1, MAX_BATCH_SIZE);
    }

    /// Records a rollback. Its events are repeated, so smaller batches waste less work.
    pub(crate) fn record_failure(&mut self) {
        self.size = self.size.div_ceil(2);
    }

    /// Returns the pause that must follow a batch whose transaction took `elapsed`.
    ///
    /// SQLite's writers poll for the lock, at intervals of about half the time that they have waited. They would rarely
    /// find it free if the next batch began at once.
    pub(crate) fn pause_after(&self, elapsed: Duration) -> Option<Duration> {
        self.is_sqlite.then(|| elapsed.min(self.time_limit()) / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a full batch, and returns the size of the next one.
    fn run(batches: &mut DefaultBatches, micros_per_event: u64) -> usize {
        let size = batches.size(Instant::now());
        batches.record_speed(size, Duration::from_micros(micros_per_event * size as u64));
        batches.size(Instant::now())
    }

    #[test]
    fn size_follows_the_speed_of_the_handlers() {
        let mut batches = DefaultBatches::new(false);
        let sizes = [50, 50, 50, 5_000, 300_000, 300_000, 50, 50].map(|micros| run(&mut batches, micros));
        assert_eq!(sizes, [64, 256, 256, 20, 1, 1, 4, 16]);
        assert_eq!(run(&mut DefaultBatches::new(true), 5_000), 10);
    }

    #[test]
    fn only_an_obstacle_in_the_tables_expires() {
        let mut batches = DefaultBatches::new(false);
        let now = Instant::now();
        batches.record_check(Some("a trigger".into()), now);
        assert_eq!([batches.size(now), batches.size(now + CHECK_INTERVAL)], [1, INITIAL_SIZE]);
        batches.disable();
        assert_eq!(batches.size(now + CHECK_INTERVAL), 1);
    }
}
