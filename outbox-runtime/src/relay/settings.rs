//! A relay's options as a deserializable value.

use std::time::Duration;

use serde::Deserialize;

use crate::{
    backoff::RetrySettings,
    retention::{CleanupSettings, Retention},
    settings::{Bounds, optional_duration},
};

/// A relay's options from a configuration file, for [`RelayBuilder::settings`](crate::relay::RelayBuilder::settings).
///
/// Each key is the name of a builder method that takes plain values. Durations are strings such as `"30s"` or
/// `"1h 30m"`, and `poll_interval` and `backoff` have the keys `min` and `max`. All keys are optional, and an unknown key is an
/// error.
///
/// ```
/// let settings: outbox_runtime::relay::RelaySettings = serde_json::from_value(serde_json::json!({
///     "lease": "30s",
///     "poll_interval": { "max": "500ms" },
///     "retries": { "max_attempts": 5 },
///     "retention": "30d",
/// }))?;
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RelaySettings {
    pub(super) relay_id: Option<String>,
    pub(super) outbox_name: Option<String>,
    pub(super) broker_name: Option<String>,
    #[serde(deserialize_with = "optional_duration")]
    pub(super) lease: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    pub(super) publish_timeout: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    pub(super) shutdown_timeout: Option<Duration>,
    pub(super) fetch_size: Option<usize>,
    pub(super) max_buffer_bytes: Option<usize>,
    pub(super) max_in_flight: Option<usize>,
    pub(super) rejection_threshold: Option<usize>,
    pub(super) retries: Option<RetrySettings>,
    pub(super) retention: Option<Retention>,
    pub(super) cleanup_config: Option<CleanupSettings>,
    pub(super) poll_interval: Bounds,
    pub(super) backoff: Bounds,
    #[cfg(feature = "postgres")]
    pub(super) listen: Option<bool>,
}
