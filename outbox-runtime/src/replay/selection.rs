//! Which events a replay sends.

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use crate::{
    db::StoreError,
    store::outbox::replays::{self, ReplaySpec},
};

/// Which events of the log a replay sends: all, less what each condition leaves out.
///
/// ```
/// use outbox_runtime::{replay::Selection};
///
/// let _one = Selection::of("order").aggregate("42").sequences(3, 7);
/// let _all_of_a_type = Selection::all().event_type("order.paid");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection(pub(super) ReplaySpec);

impl Selection {
    /// Everything in the log.
    pub fn all() -> Self {
        Self::default()
    }

    /// Aggregates of this `name`, as it stands in the log: events from before a renaming have the former one.
    pub fn of(aggregate_type: impl Into<String>) -> Self {
        Self(ReplaySpec { aggregate_type: Some(aggregate_type.into()), ..ReplaySpec::default() })
    }

    /// Only the aggregate with this id.
    pub fn aggregate(mut self, id: impl Into<String>) -> Self {
        self.0.aggregate_id = Some(id.into());
        self
    }

    /// Only these sequences of each aggregate, both ends included.
    pub fn sequences(mut self, first: i64, last: i64) -> Self {
        self.0.first_sequence = Some(first.max(1));
        self.0.last_sequence = Some(last);
        self
    }

    /// Only events of this wire name. Consumers that keep order will miss the others.
    pub fn event_type(mut self, event_type: impl Into<String>) -> Self {
        self.0.event_type = Some(event_type.into());
        self
    }

    /// Only what was recorded at `from` or later and before `until`, by the database's clock.
    pub fn recorded(mut self, from: DateTime<Utc>, until: DateTime<Utc>) -> Self {
        self.0.recorded_from = Some(from);
        self.0.recorded_until = Some(until);
        self
    }

    /// How many events of the log it selects at this moment. It counts them one by one.
    ///
    /// # Errors
    /// [`StoreError`] if the database cannot be asked.
    ///
    /// ```
    /// use outbox_runtime::{StoreError, replay::Selection};
    ///
    /// async fn orders(db: &sea_orm::DatabaseConnection) -> Result<u64, StoreError> {
    ///     Selection::of("order").count(db).await
    /// }
    /// ```
    pub async fn count(&self, db: &DatabaseConnection) -> Result<u64, StoreError> {
        replays::count_events(db, &self.0).await
    }

    /// Some events of an aggregate are left out, so that a hole says nothing.
    pub(super) fn has_holes(&self) -> bool {
        self.0.event_type.is_some() || self.0.recorded_from.is_some() || self.0.recorded_until.is_some()
    }

    /// Whoever selects this misses nothing of the other. Judged by the type of the aggregates only.
    pub(super) fn covers(&self, other: &Self) -> bool {
        self.0.aggregate_type.is_none() || self.0.aggregate_type == other.0.aggregate_type
    }
}
