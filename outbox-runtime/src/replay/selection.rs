//! Event filters for replays.

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use super::error::ReplayError;
use crate::{
    db::StoreError,
    store::outbox::replays::{self, Gap, ReplaySpec},
    transport::Publisher,
};

/// The events to replay. An event is selected if it matches every filter.
///
/// ```
/// use outbox_runtime::replay::Selection;
///
/// let part_of_one_order = Selection::of("order").aggregate("42").sequences(3, 7);
/// let payments = Selection::all().event_type("order.paid");
/// ```
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection(pub(super) ReplaySpec);

impl Selection {
    /// Selects every event in the log.
    pub fn all() -> Self {
        Self::default()
    }

    /// Selects the events of one aggregate type.
    ///
    /// If the aggregate was renamed, any of its names selects the events from both before and after the rename. A name
    /// other than the original is recognized only while the log contains an event with that name.
    ///
    /// If the aggregate belongs to a shared sequence, this selects the whole shared sequence, so that consumers see no
    /// gaps.
    pub fn of(aggregate_type: impl Into<String>) -> Self {
        Self(ReplaySpec { aggregate_type: Some(aggregate_type.into()), ..ReplaySpec::default() })
    }

    /// Selects one aggregate's sequence, by the ID in its [`OrderingKey`](crate::event::OrderingKey).
    pub fn aggregate(mut self, id: impl Into<String>) -> Self {
        self.0.sequence_id = Some(id.into());
        self
    }

    /// Keeps the events of each aggregate whose sequence number is in `first..=last`.
    pub fn sequences(mut self, first: i64, last: i64) -> Self {
        self.0.first_sequence = Some(first.max(1));
        self.0.last_sequence = Some(last);
        self
    }

    /// Filters by event type. Consumers that enforce ordering see the other events as gaps.
    pub fn event_type(mut self, event_type: impl Into<String>) -> Self {
        self.0.event_type = Some(event_type.into());
        self
    }

    /// Keeps the events recorded in `from..until`, by the database clock.
    pub fn recorded(mut self, from: DateTime<Utc>, until: DateTime<Utc>) -> Self {
        self.0.recorded_from = Some(from);
        self.0.recorded_until = Some(until);
        self
    }

    /// Keeps the events recorded before `until`, by the database clock.
    ///
    /// Unlike with [`recorded`](Self::recorded), events deleted from the start of a sequence are
    /// [gaps](super::Replay::accept_gaps).
    pub fn recorded_before(mut self, until: DateTime<Utc>) -> Self {
        self.0.recorded_until = Some(until);
        self
    }

    /// Keeps the events that a relay has published at or after `from`, by the database clock, however long they were
    /// held or queued. Use this to replace lost messages.
    ///
    /// Only late publications are recorded, so this also keeps the published events that were saved up to five minutes
    /// before `from`. Debezium and the database transport record no publications.
    pub fn published_since(mut self, from: DateTime<Utc>) -> Self {
        self.0.published_from = Some(from);
        self
    }

    /// Addresses the published events to the consumer with this name, in a
    /// [`RECIPIENT_HEADER`](crate::event::RECIPIENT_HEADER). Every other consumer acknowledges them without processing
    /// or recording them. A resumed replay keeps its recipient.
    ///
    /// The name is not checked, because the consumer may use another database.
    pub fn recipient(mut self, consumer: impl Into<String>) -> Self {
        self.0.recipient = Some(consumer.into());
        self
    }

    /// Makes [`count`](Self::count) and [`check_gaps`](Self::check_gaps) agree with a replay to `publisher`. The feed
    /// may have delivered events that the relay beside it has not published.
    pub fn for_publisher(mut self, publisher: &impl Publisher) -> Self {
        self.0.is_for_feed = publisher.destination().is_database();
        self
    }

    /// Counts the selected events currently in the log. The count is exact, so it can be slow on a large log.
    ///
    /// # Errors
    /// Returns [`StoreError`] if the query fails.
    pub async fn count(&self, db: &DatabaseConnection) -> Result<u64, StoreError> {
        let spec = replays::resolve(db, self.0.clone()).await?;
        replays::count_events(db, &spec).await
    }

    /// Checks that the log contains every selected event, as a replay does before it sends the first one.
    ///
    /// # Errors
    /// Returns [`ReplayError::HistoryGap`] for the first missing event, or an error if a query fails.
    pub async fn check_gaps(&self, db: &DatabaseConnection) -> Result<(), ReplayError> {
        check_gaps(db, &replays::resolve(db, self.0.clone()).await?).await
    }
}

pub(super) async fn check_gaps(db: &DatabaseConnection, spec: &ReplaySpec) -> Result<(), ReplayError> {
    match replays::find_gap(db, spec).await? {
        Some(Gap { sequence_name, sequence_id, expected, next_found: found }) => {
            Err(ReplayError::HistoryGap { sequence_name, sequence_id, expected, found })
        }
        None => Ok(()),
    }
}
