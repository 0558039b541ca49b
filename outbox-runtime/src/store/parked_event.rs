//! The descriptions of parked events that [`parked`](super::parked) lists and counts.

use std::fmt;

use chrono::{DateTime, Utc};
use sea_orm::{ColIdx, DbErr, QueryResult, TryGetError};
use uuid::Uuid;

use crate::{
    db::{Column, FromRow, Row as _},
    event::StoredError,
};

/// Selects parked events. The default matches all of them.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct RepairFilter<'a> {
    /// Matches [`ParkedEvent::aggregate_type`]. In the outbox, this selects a whole shared sequence.
    pub aggregate_type: Option<&'a str>,
    /// Matches the events of this [tenant](crate::aggregate::with_tenant), except in a shared sequence, which belongs
    /// to all tenants.
    pub tenant: Option<&'a str>,
    /// Matches [`ParkedEvent::event_type`].
    pub event_type: Option<&'a str>,
    /// Matches [`ParkedEvent::reason`].
    pub reason: Option<&'a Reason>,
    /// Matches events whose error contains this text, including its case.
    pub error: Option<&'a str>,
    /// Matches a group of similar errors, as the dashboard shows it.
    pub error_group: Option<&'a str>,
}

/// A number of events, which limits [`skip_all`](crate::admin::repair::skip_all) to those events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, FromRow)]
pub struct Count {
    /// The number of events.
    #[row("total")]
    pub events: u64,
    /// When the last of them failed or was repaired, by the database clock.
    #[row("last_change")]
    pub as_of: DateTime<Utc>,
}

/// Events with the same reason and type, whose errors differ only in IDs.
///
/// A word counts as an ID if it contains a digit or `@`, unless it is a short number after a word such as `HTTP`,
/// `status` or `code`.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Group {
    /// Why the events are parked.
    pub reason: Reason,
    /// See [`ParkedEvent::event_type`].
    #[row("type_name")]
    pub event_type: String,
    /// Identifies the kind of error. `none` for events without an error.
    #[row("group_name")]
    pub error_group: String,
    /// The first 2,000 characters of one of the errors.
    #[row(try_with = error_text)]
    pub error: Option<String>,
    /// The same error with its kind, for the command line and the dashboard.
    #[doc(hidden)]
    #[row("last_error")]
    pub stored_error: Option<StoredError>,
    /// When the oldest event was held or parked, by the database clock.
    #[row("oldest")]
    pub since: DateTime<Utc>,
    /// The number of events.
    #[row(try_with = Count::from_row)]
    pub count: Count,
}

/// An event that a relay could not publish or a consumer could not apply.
///
/// This includes parked events that may still be applied without a repair. See [`Reason`]. For the payload, call
/// [`envelope`](crate::admin::repair::envelope).
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
#[doc(alias("dead letter", "DLQ"))]
pub struct ParkedEvent {
    /// Unique ID of the event.
    pub event_id: Uuid,
    /// The name under which the aggregate's sequence is tracked.
    #[row("tracked_type")]
    pub aggregate_type: String,
    /// ID of the aggregate.
    pub aggregate_id: String,
    /// The [ID of its sequence](crate::event::OrderingKey::id), which includes the tenant.
    pub sequence_id: String,
    /// Sequence number within the aggregate.
    pub aggregate_sequence: i64,
    /// Wire name of the event. Empty if the event is missing from the log or its name is invalid.
    #[row("type_name")]
    pub event_type: String,
    /// Why the event is parked.
    pub reason: Reason,
    /// The number of attempts since the last repair.
    #[row("attempt_count")]
    pub attempts: u32,
    /// The first 2,000 characters of the last error from publishing, decoding or handling the event.
    #[row(try_with = error_text)]
    pub error: Option<String>,
    /// The same error with its kind, for the command line and the dashboard.
    #[doc(hidden)]
    #[row("last_error")]
    pub stored_error: Option<StoredError>,
    /// When the event was held or parked, by the database clock.
    pub since: DateTime<Utc>,
    /// The last sequence of the aggregate that the consumer has applied, if any. Always `None` for the outbox.
    pub last_applied_sequence: Option<i64>,
    /// The number of earlier repairs of this event, excluding [`retry_all`](crate::admin::repair::retry_all). See
    /// [`expect_revision`](crate::admin::repair::EventRepair::expect_revision).
    pub revision: i64,
    /// Whether another attempt is scheduled.
    #[doc(hidden)]
    pub will_retry: bool,
    /// Whether a consumer's event was made due at once, as a repair does, instead of after a delay.
    pub(crate) was_made_due: bool,
}

impl ParkedEvent {
    /// Returns the number of events that [accepting the gap](crate::admin::repair::Change::AcceptGap) would give up. Always 0 for the outbox.
    pub fn missing_events(&self) -> u64 {
        if matches!(self.reason, Reason::Rejected | Reason::ReplacementRejected) {
            return 0;
        }
        let distance = self.aggregate_sequence.saturating_sub(self.last_applied_sequence.unwrap_or(0));
        u64::try_from(distance.saturating_sub(1)).unwrap_or(0)
    }
}

/// Why an event is parked. The first two variants apply to the outbox, the others to consumers.
#[derive(Clone, Debug, PartialEq, Eq, strum::AsRefStr)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum Reason {
    /// The relay could not publish the event.
    Rejected,
    /// The event has been replaced or skipped before, and the result is still unpublished.
    ReplacementRejected,
    /// The consumer must be upgraded to decode the event, and then applies it automatically.
    NewerVersion,
    /// An earlier event of the aggregate has not arrived.
    Gap,
    /// The handler failed and will be retried.
    Failing,
    /// The handler reported that a dependency is [unavailable](crate::consumer::unavailable), and will be retried.
    Unavailable,
    /// The consumer cannot decode the event, has rejected it or has no attempts left.
    Quarantined,
    /// The event is new, but its sequence is already taken. The producer may have been restored from a backup.
    SequenceConflict,
    /// A reason stored by a newer version of this library.
    #[strum(transparent)]
    Other(String),
}

impl Reason {
    /// Every reason except [`Other`](Self::Other).
    pub const ALL: &'static [Self] = &[
        Self::Rejected,
        Self::ReplacementRejected,
        Self::NewerVersion,
        Self::Gap,
        Self::Failing,
        Self::Unavailable,
        Self::Quarantined,
        Self::SequenceConflict,
    ];

    /// Returns the name that is stored in the database, such as `newer_version`.
    pub fn as_str(&self) -> &str {
        self.as_ref()
    }

    /// Parses the result of [`as_str`](Self::as_str).
    pub fn from_stored(stored: &str) -> Self {
        let known = Self::ALL.iter().find(|reason| reason.as_str() == stored);
        known.cloned().unwrap_or_else(|| Self::Other(stored.to_owned()))
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.as_str().replace('_', " "))
    }
}

impl Column for Reason {
    fn read(row: &QueryResult, index: impl ColIdx) -> Result<Self, TryGetError> {
        Ok(Self::from_stored(&String::read(row, index)?))
    }
}

impl Column for StoredError {
    fn read(row: &QueryResult, index: impl ColIdx) -> Result<Self, TryGetError> {
        Ok(Self::decode(&String::read(row, index)?))
    }
}

/// Reads the column `last_error` without its kind.
pub(super) fn error_text(row: &QueryResult) -> Result<Option<String>, DbErr> {
    Ok(row.get::<Option<StoredError>>("last_error")?.map(StoredError::into_text))
}
