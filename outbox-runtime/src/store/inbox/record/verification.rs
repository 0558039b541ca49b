//! The results of a consumer's verifications, and the evidence that the next one needs.

use std::collections::BTreeMap;

use chrono::{DateTime, Utc};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The events of one type that had no handler when cleanup deleted their inbox rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ExpiredEvents {
    pub(crate) count: u64,
    /// When the last of them was processed.
    pub(crate) until: DateTime<Utc>,
    /// The event ID and row ID that order the rows of that time, so that a repeated pass counts no row twice.
    pub(super) tiebreaker: (Uuid, i64),
}

/// By `<producer ID>/<name>` and event type, when the oldest lost event was recorded.
pub(crate) type Losses = BTreeMap<String, BTreeMap<String, DateTime<Utc>>>;

pub(crate) fn add_loss(losses: &mut Losses, prefix: &str, event_type: &str, recorded_at: DateTime<Utc>) {
    let oldest = losses.entry(prefix.to_owned()).or_default().entry(event_type.to_owned()).or_insert(recorded_at);
    *oldest = recorded_at.min(*oldest);
}

/// The summary of a [verification](crate::admin::verify).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The consumer has processed every event that it needs and that was committed before the verification began.
    ///
    /// This excludes the [unchecked](crate::admin::verify::Report::unchecked) events.
    Complete,
    /// The consumer lacks events that will not arrive by themselves, or is a projection that needs a rebuild.
    Lost,
    /// No loss was found, but events are pending or evidence is missing.
    Unknown,
}

/// The stored result of a consumer's [verification](crate::admin::verify::Verify::run).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Verification {
    /// The summary.
    pub verdict: Verdict,
    /// When the verification began, by the clock of the consumer's database.
    pub as_of: DateTime<Utc>,
    /// The number of lost events. It is 0 for a projection that needs a rebuild, whose events are not counted.
    pub lost: u64,
}
