//! Replay settings.

use std::time::Duration;

use super::report::ReplayReport;

type ProgressCallback = Box<dyn Fn(&ReplayReport) + Send + Sync>;

/// The settings of one run. They are not stored, so a resumed replay may use different ones.
pub(super) struct ReplayConfig {
    pub(super) accepts_gaps: bool,
    pub(super) skips_rejected: bool,
    pub(super) on_progress: Option<ProgressCallback>,
    pub(super) events_per_second: Option<u32>,
    pub(super) max_buffer_bytes: usize,
    pub(super) publish_timeout: Duration,
    pub(super) initial_backoff: Duration,
    pub(super) max_backoff: Duration,
}

impl Default for ReplayConfig {
    fn default() -> Self {
        Self {
            accepts_gaps: false,
            skips_rejected: false,
            on_progress: None,
            events_per_second: None,
            max_buffer_bytes: 16 * 1024 * 1024,
            publish_timeout: Duration::from_secs(10),
            initial_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(30),
        }
    }
}
