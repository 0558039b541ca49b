//! Scheduling and throttling options for cleanup.

use std::time::Duration;

use serde::Deserialize;

use crate::{
    db::tick::CHORE_INTERVAL,
    settings::{apply_settings, optional_duration},
};

/// Controls how often cleanup runs and how much load it causes. The defaults suit a busy database.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::retention::CleanupConfig;
///
/// // Run hourly, without pausing between batches.
/// let config = CleanupConfig::default().interval(Duration::from_secs(3_600)).pause_factor(0);
/// ```
#[derive(Clone, Copy, Debug)]
pub struct CleanupConfig {
    pub(super) interval: Duration,
    pub(super) delete_batch_size: u32,
    pause_factor: u32,
    pub(super) erased_response_retention: Duration,
}

impl Default for CleanupConfig {
    fn default() -> Self {
        Self {
            interval: Duration::from_mins(1),
            delete_batch_size: 1_000,
            pause_factor: 4,
            erased_response_retention: Duration::from_hours(24),
        }
    }
}

impl CleanupConfig {
    /// Sets the time from the end of one pass to the start of the next, across all processes.
    ///
    /// Defaults to 1 minute. Clamped to between 10 ms and 24 hours. After a pass that has deleted nothing, the next one
    /// waits ten times as long, but this extends the interval to at most ten minutes.
    pub fn interval(mut self, interval: Duration) -> Self {
        self.interval = interval.clamp(Duration::from_millis(10), Duration::from_hours(24));
        self
    }

    /// Sets the maximum number of rows scanned and deleted at once.
    ///
    /// Defaults to 1,000. Clamped to between 1 and 10,000.
    pub fn delete_batch_size(mut self, rows: u32) -> Self {
        self.delete_batch_size = rows.clamp(1, 10_000);
        self
    }

    /// Sets the pause after each batch, as a multiple of the time that the batch took.
    ///
    /// Defaults to 4, so a pass is active for a fifth of the time. 0 disables pauses. A pause never exceeds 10 seconds
    /// or a third of the cleanup lease.
    pub fn pause_factor(mut self, factor: u32) -> Self {
        self.pause_factor = factor;
        self
    }

    /// Sets the age at which a response of [`transact_once`](crate::transact_once) is cleared if it precedes an
    /// erasure. Defaults to 24 hours, and should cover the clients' retries.
    ///
    /// Every service or relay that fires timers clears responses, even without a retention, so the shortest setting
    /// applies. It checks once an hour, or more often for a shorter age.
    pub fn erased_response_retention(mut self, age: Duration) -> Self {
        self.erased_response_retention = age;
        self
    }

    /// Returns the interval after a pass that has deleted nothing.
    pub(super) fn idle_interval(&self) -> Duration {
        CHORE_INTERVAL.min(self.interval * 10).max(self.interval)
    }

    pub(super) fn pause_after(&self, batch_duration: Duration) -> Duration {
        batch_duration.saturating_mul(self.pause_factor).min(Duration::from_secs(10))
    }
}

/// The keys of a [`CleanupConfig`] that are present in a configuration file.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a cleanup configuration")]
pub(crate) struct CleanupSettings {
    #[serde(deserialize_with = "optional_duration")]
    interval: Option<Duration>,
    delete_batch_size: Option<u32>,
    pause_factor: Option<u32>,
    #[serde(deserialize_with = "optional_duration")]
    erased_response_retention: Option<Duration>,
}

impl CleanupSettings {
    pub(crate) fn apply_to(self, mut config: CleanupConfig) -> CleanupConfig {
        apply_settings!(config, self, [interval, delete_batch_size, pause_factor, erased_response_retention]);
        config
    }
}
