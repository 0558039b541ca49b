//! Finds the parked event at which a projection has halted.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::{parked::HAS_OWN_PROBLEM, record::ConsumerProgress, registry::Entry, scope::ConsumerScope};
use crate::{
    db::{FromRow, StoreError, autocommit},
    event::{Erased, Payload as _, StoredError},
    store::parked_event::Reason,
};

/// A parked event that keeps a projection from continuing.
#[derive(Debug, FromRow)]
pub(crate) struct Halt {
    pub(crate) event_id: Uuid,
    pub(crate) event_type: Option<String>,
    pub(crate) ordering_key: String,
    pub(crate) aggregate_sequence: i64,
    pub(crate) reason: Reason,
    pub(crate) last_error: Option<StoredError>,
    /// `None` if no retry is scheduled.
    pub(crate) due_in: Option<Duration>,
    age: Duration,
}

impl Halt {
    pub(crate) fn progress(&self) -> ConsumerProgress {
        let is_erasure = self.event_type.as_deref() == Some(Erased::TYPE);
        ConsumerProgress::Halted { event_id: self.event_id, reason: self.reason.clone(), age: self.age, is_erasure }
    }
}

/// Returns `None` unless the consumer keeps the feed's order and has halted.
pub(crate) async fn find(db: &DatabaseConnection, entry: &Entry) -> Result<Option<Halt>, StoreError> {
    if entry.record.keeps_feed_order() { first_failure(db, &entry.name).await } else { Ok(None) }
}

/// Returns the oldest event that is parked for a problem of its own.
pub(crate) async fn first_failure(db: &DatabaseConnection, consumer: &str) -> Result<Option<Halt>, StoreError> {
    first(db, consumer, HAS_OWN_PROBLEM, None).await
}

/// Returns this event if it is parked.
pub(crate) async fn at(db: &DatabaseConnection, consumer: &str, event_id: Uuid) -> Result<Option<Halt>, StoreError> {
    first(db, consumer, "consumer_name = $1 AND event_id = $2", Some(event_id)).await
}

/// Returns the oldest event that follows a gap.
pub(crate) async fn first_gap(db: &DatabaseConnection, consumer: &str) -> Result<Option<Halt>, StoreError> {
    first(db, consumer, "consumer_name = $1 AND reason = 'gap'", None).await
}

async fn first(
    db: &DatabaseConnection,
    consumer: &str,
    filter: &str,
    event_id: Option<Uuid>,
) -> Result<Option<Halt>, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let [due_in, since] = ["retry_at", "since"].map(|column| scope.dialect().millis_until(column));
    let sql = format!(
        "SELECT event_id, event_type, ordering_key, aggregate_sequence, reason, last_error,
                {due_in} AS due_in, -{since} AS age
         FROM outbox_consumer_parked WHERE {filter} ORDER BY since, aggregate_sequence LIMIT 1"
    );
    autocommit::fetch_optional(db, &scope.statement(sql, event_id.map(|id| scope.dialect().uuid(id)))).await
}
