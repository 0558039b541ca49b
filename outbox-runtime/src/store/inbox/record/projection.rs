//! The part of a record that concerns only a projection.

use std::time::Duration;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::store::inbox::states::Refusal;

/// A request to reset a projection. It remains afterwards, so that its caller can tell the result from a replacement.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct RebuildRequest {
    pub(crate) id: Uuid,
    /// Any instance of this version serves the request.
    pub(crate) version: u32,
    pub(crate) requested_at: DateTime<Utc>,
    pub(crate) accepts_partial_history: bool,
    pub(crate) forgets_repairs: bool,
    pub(crate) is_pending: bool,
    pub(crate) refusal: Option<Refusal>,
}

impl RebuildRequest {
    pub(crate) fn new(version: u32, requested_at: DateTime<Utc>) -> Self {
        Self { id: Uuid::now_v7(), version, requested_at, is_pending: true, ..Self::default() }
    }

    /// A forgotten request must not clear the tables when its version returns days later.
    pub(crate) fn has_expired(&self, now: DateTime<Utc>) -> bool {
        self.requested_at + Duration::from_mins(10) < now
    }
}
