//! The checkpoint of a catch-up.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};

use crate::store::outbox::segments::Segment;

/// The current or latest catch-up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CatchUp {
    /// The unread part of each log, by producer ID. `None` until the reader has looked at the log.
    pub(crate) logs: BTreeMap<String, Option<Vec<Segment>>>,
    /// If the logs are read by time, a time before which they include every commit.
    pub(crate) measured_at: Option<DateTime<Utc>>,
    /// Whether the subscription has every event that is needed, so that retention cannot remove one.
    pub(crate) is_covered: bool,
    /// Whether it follows a switch or the loss of a subscription, so that the consumer may have processed events
    /// already.
    pub(crate) is_repeated: bool,
    pub(crate) read: u64,
    pub(crate) total: u64,
    pub(crate) micros_per_event: Option<u64>,
    pub(crate) finished_at: Option<DateTime<Utc>>,
}
