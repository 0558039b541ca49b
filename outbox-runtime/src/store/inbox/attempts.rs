//! The latest failed attempts of each event (`outbox_consumer_attempts`).
//!
//! The table `outbox_consumer_attempts` has the columns `consumer_name`, `event_id`, `aggregate_key`,
//! `aggregate_sequence`, `event_type`, `attempt_number`, `error`, `instance_id`, `instance_label`, `failed_at` and
//! `expires_at`, and also:
//!
//! - `slot`: 0 to 4; the oldest is reused.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, Value};
use uuid::Uuid;

use super::{
    instances::LABEL,
    scope::{ConsumerScope, aggregate_key_of},
};
use crate::{
    db::{Decode as _, FromRow, StoreError, Tx, autocommit},
    event::{Envelope, StoredError},
};

const KEPT_PER_EVENT: i32 = 5;
const RETENTION: Duration = Duration::from_hours(7 * 24);
const DELETE_BATCH: u64 = 1_000;

/// A consumer's failed attempt to process an event. Returned by [`attempts`].
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct Attempt {
    /// The number of the attempt. Retries during an outage or at a start share one, and a repair restarts the count.
    #[row("attempt_number")]
    pub number: u32,
    /// When the failure was recorded, by the database clock.
    #[row("failed_at")]
    pub at: DateTime<Utc>,
    /// The [instance](crate::admin::ConsumerInstance) that made the attempt.
    pub instance_id: Uuid,
    /// The [host and version](crate::admin::ConsumerInstance::label) of that instance, even after it has stopped.
    #[row("instance_label")]
    pub label: Option<String>,
    /// The type of the event.
    pub event_type: String,
    /// The error, which may quote the payload.
    pub error: StoredError,
}

/// Returns up to five of a consumer's latest failed attempts at an event, oldest first, even if a retry has succeeded.
///
/// An attempt is kept for seven days, or until cleanup deletes the event's inbox row. An erasure clears its error.
///
/// # Errors
/// Fails if the database cannot be read.
pub async fn attempts(db: &DatabaseConnection, consumer: &str, event_id: Uuid) -> Result<Vec<Attempt>, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let sql = "SELECT attempt_number, failed_at, instance_id, instance_label, event_type, error
               FROM outbox_consumer_attempts
               WHERE consumer_name = $1 AND event_id = $2 ORDER BY failed_at, attempt_number";
    autocommit::fetch_all(db, &scope.event_statement(sql, event_id, [])).await
}

#[derive(Debug)]
pub(crate) struct Attempts {
    scope: ConsumerScope,
    instance_id: Uuid,
}

impl Attempts {
    pub(super) fn new(scope: ConsumerScope, instance_id: Uuid) -> Self {
        Self { scope, instance_id }
    }

    /// Stores a failure. The transaction must hold the position lock.
    pub(crate) async fn record(
        &self,
        tx: &Tx,
        event: &Envelope,
        attempt: u32,
        error: &StoredError,
    ) -> Result<(), DbErr> {
        let dialect = self.scope.dialect();
        let context = &event.context;
        let slot = self.next_slot(tx, context.event_id).await?;
        let row = self.scope.event_row("outbox_consumer_attempts", context.event_id);
        let upsert = row
            .value("slot", slot)
            .value("aggregate_key", storable(&aggregate_key_of(context), 640))
            .value("aggregate_sequence", context.aggregate_sequence)
            .value("instance_id", dialect.uuid(self.instance_id))
            .value("attempt_number", i32::try_from(attempt).unwrap_or(i32::MAX))
            .value("event_type", storable(&event.event_type, 255))
            .value("error", error.encode())
            .value("instance_label", LABEL.clone())
            .expr("failed_at", dialect.now())
            .after("expires_at", Some(RETENTION))
            .upsert(&["consumer_name", "event_id", "slot"]);
        tx.execute_raw(upsert).await.map(drop)
    }

    /// Returns an unused slot, or else that of the oldest attempt. Attempt numbers repeat after a repair.
    async fn next_slot(&self, tx: &Tx, event_id: Uuid) -> Result<i32, DbErr> {
        let sql = "SELECT slot FROM outbox_consumer_attempts
                   WHERE consumer_name = $1 AND event_id = $2 ORDER BY failed_at, attempt_number";
        let used = tx.query_all_raw(self.scope.event_statement(sql, event_id, [])).await?.decode::<i32>()?;
        let unused = (0..KEPT_PER_EVENT).find(|slot| !used.contains(slot));
        Ok(unused.or_else(|| used.into_iter().next()).unwrap_or_default())
    }

    /// Deletes the expired attempts in batches. Takes no lock if there are none.
    pub(crate) async fn expire(&self, db: &DatabaseConnection) -> Result<(), StoreError> {
        const ROWS: &str = "FROM outbox_consumer_attempts WHERE consumer_name = $1 AND expires_at <=";

        let dialect = self.scope.dialect();
        let sql = format!("SELECT expires_at {ROWS} (SELECT {}) ORDER BY 1 LIMIT {DELETE_BATCH}", dialect.now());
        let select = self.scope.statement(sql, []);
        loop {
            let Some(last) = autocommit::fetch_all(db, &select).await?.pop() else { return Ok(()) };
            let delete = self.scope.statement(format!("DELETE {ROWS} $2"), [dialect.timestamp(last)]);
            if autocommit::execute(db, &delete).await? < DELETE_BATCH {
                return Ok(());
            }
        }
    }
}

/// Fits a sender's text into its column, so that the history cannot keep an event from being parked.
fn storable(text: &str, max_chars: usize) -> Value {
    text.replace('\0', "\u{fffd}").chars().take(max_chars).collect::<String>().into()
}
