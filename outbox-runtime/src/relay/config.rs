//! The relay's settings. [`RelayBuilder`](crate::relay::RelayBuilder) documents each of them.

use std::{sync::Arc, time::Duration};

use super::error::RelayError;
use crate::{backoff::RetryPolicy, db::Dialect, retention::LogRetention};

const MAX_FETCH_SIZE: usize = 1_000_000;

#[derive(Clone, Debug)]
pub(super) struct RelayConfig {
    pub(super) relay_id: Option<String>,
    pub(super) outbox_name: Option<String>,
    pub(super) broker_name: Option<String>,
    pub(super) is_beside_feed: bool,
    pub(super) lease: Duration,
    pub(super) publish_timeout: Duration,
    pub(super) shutdown_timeout: Option<Duration>,
    pub(super) fetch_size: usize,
    pub(super) max_buffer_bytes: usize,
    pub(super) max_in_flight: usize,
    pub(super) poll_min: Duration,
    pub(super) poll_max: Duration,
    pub(super) backoff_min: Duration,
    pub(super) backoff_max: Duration,
    pub(super) rejection_threshold: usize,
    pub(super) retries: RetryPolicy,
    pub(super) retention: LogRetention,
    /// The `database` label of metrics. Set when the relay starts.
    pub(super) database: Arc<str>,
}

impl Default for RelayConfig {
    fn default() -> Self {
        Self {
            relay_id: None,
            outbox_name: None,
            broker_name: None,
            is_beside_feed: false,
            lease: Duration::from_secs(15),
            publish_timeout: Duration::from_secs(10),
            shutdown_timeout: None,
            fetch_size: 2_000,
            max_buffer_bytes: 64 << 20,
            max_in_flight: 256,
            poll_min: Duration::from_millis(5),
            poll_max: Duration::from_millis(1_500),
            backoff_min: Duration::from_millis(100),
            backoff_max: Duration::from_secs(30),
            rejection_threshold: 50,
            retries: RetryPolicy::default(),
            retention: LogRetention::default(),
            database: Arc::default(),
        }
    }
}

impl RelayConfig {
    /// Returns the part of a lease in which publishes may start. The rest covers delays between the check and the call.
    pub(super) fn publish_window(&self) -> Duration {
        self.lease.saturating_sub(self.lease / 5)
    }

    /// Returns how long a shutdown waits for outstanding work. The rest of its timeout is for releasing the lanes.
    pub(super) fn drain_timeout(&self) -> Duration {
        let limit = self.publish_timeout + self.lease;
        self.shutdown_timeout.map_or(limit, |timeout| limit.min(timeout.saturating_sub(timeout / 5)))
    }

    /// Returns the size at which one read is truncated. The `limits` module divides the rest of the budget.
    pub(super) fn read_bytes(&self) -> usize {
        self.max_buffer_bytes / 4
    }

    pub(super) fn validate(&self, client_timeout: Option<Duration>) -> Result<(), RelayError> {
        let Self { lease, publish_timeout, .. } = *self;
        let longest = lease.max(publish_timeout).max(self.poll_max).max(self.backoff_max);
        let problem = if lease < Duration::from_millis(100) {
            format!("the lease is {lease:?}, but must be at least 100 ms")
        } else if longest > Duration::from_hours(24) {
            format!("a duration of {longest:?} exceeds the maximum of one day")
        } else if publish_timeout.is_zero()
            || publish_timeout >= self.publish_window()
            || client_timeout >= Some(publish_timeout)
        {
            let client = client_timeout.map_or_else(|| "none".to_owned(), |timeout| format!("{timeout:?}"));
            format!(
                "the publish timeout ({publish_timeout:?}) must be greater than zero, longer than the client's timeout \
                 ({client}) and shorter than four fifths of the lease ({lease:?})"
            )
        } else if self.fetch_size > MAX_FETCH_SIZE {
            format!("`fetch_size` is {}, but must not exceed {MAX_FETCH_SIZE}", self.fetch_size)
        } else if self.poll_min.is_zero() || self.backoff_min.is_zero() {
            "minimum poll interval and initial backoff must be greater than zero".into()
        } else if self.relay_id.as_ref().is_some_and(|id| id.is_empty() || id.contains('\0')) {
            "the relay id must not be empty or contain U+0000".into()
        } else if let Err(problem) = self.retention.validate() {
            problem
        } else {
            return Ok(());
        };
        Err(RelayError::InvalidConfig(problem))
    }
}

/// The properties of the database and publisher that the relay's decisions depend on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Topology {
    pub(super) dialect: Dialect,
    pub(super) lanes: u16,
    pub(super) max_batch_size: usize,
}
