//! A consumer's options as a deserializable value.

use std::time::Duration;

use serde::Deserialize;

use crate::{backoff::RetrySettings, retention::CleanupSettings, settings::optional_duration, transport::StartFrom};

/// A consumer's options from a configuration file, for
/// [`ConsumerBuilder::settings`](crate::consumer::ConsumerBuilder::settings).
///
/// Each key is the name of a builder method that takes a plain value, or is `unordered` with a boolean. Durations are
/// strings such as `"30s"` or `"1h 30m"`, and starts are in lowercase. All keys are optional, and an unknown key is an
/// error.
///
/// ```
/// let settings: outbox_runtime::consumer::ConsumerSettings = serde_json::from_value(serde_json::json!({
///     "concurrency": 4,
///     "handler_timeout": "10s",
///     "retries": { "max_attempts": 5 },
///     "park_unknown_types": true,
/// }))?;
/// # Ok::<(), serde_json::Error>(())
/// ```
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ConsumerSettings {
    pub(crate) retries: Option<RetrySettings>,
    pub(crate) unordered: Option<bool>,
    pub(crate) park_unknown_types: Option<bool>,
    pub(crate) skip_older_versions: Option<bool>,
    pub(crate) concurrency: Option<usize>,
    pub(crate) rate_limit: Option<u32>,
    #[serde(deserialize_with = "optional_duration")]
    pub(crate) handler_timeout: Option<Duration>,
    #[serde(deserialize_with = "optional_duration")]
    pub(crate) shutdown_timeout: Option<Duration>,
    pub(crate) max_buffer_bytes: Option<usize>,
    pub(crate) batch_size: Option<usize>,
    pub(crate) start_from: Option<StartFrom>,
    pub(crate) join_mid_stream: Option<bool>,
    pub(crate) accept_partial_history: Option<bool>,
    #[serde(deserialize_with = "optional_duration")]
    pub(crate) lease: Option<Duration>,
    pub(crate) accept_foreign_events: Option<bool>,
    pub(crate) accept_producers: Option<Vec<String>>,
    #[serde(deserialize_with = "optional_duration")]
    pub(crate) inbox_retention: Option<Duration>,
    pub(crate) cleanup_config: Option<CleanupSettings>,
}
