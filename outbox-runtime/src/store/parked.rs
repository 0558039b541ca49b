//! Lists and counts the outbox's quarantined events and a consumer's parked events.
//!
//! One faulty release can park thousands of events, whose errors differ only in IDs. Each row therefore records its
//! event type and a hash of its error without IDs, and the database groups by those. The queries never read a payload,
//! and they truncate every text whose length a sender controls.
//!
//! More events may be parked while an operator decides to skip a group. A count therefore includes its latest
//! `changed_at`. A bulk skip leaves out later rows, and is refused if a late commit makes it find more than that count.

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, QueryResult};
use uuid::Uuid;

use super::{
    parked_event::{Count, Group, ParkedEvent},
    parked_selection::{ParkedSelection, TRACKED_TYPE},
};
use crate::{
    db::{
        Dialect, FromRow, StoreError,
        autocommit::{self, Plan},
    },
    event::StoredError,
};

async fn query<T: FromRow + Send>(
    db: &DatabaseConnection,
    selection: &ParkedSelection<'_>,
    columns: &str,
    clauses: &str,
) -> Result<Vec<T>, StoreError> {
    let dialect = Dialect::of(db)?;
    let (condition, values) = selection.condition(dialect);
    let sql = format!("SELECT {columns} FROM {} WHERE {condition} {clauses}", selection.table());
    let statement = dialect.statement(sql, values);
    let decode = |row: &QueryResult| T::from_row(row).map_err(StoreError::from);
    autocommit::query_map(Plan::Custom(db), || statement.clone(), decode).await
}

/// Returns up to `limit` events, ordered by ID.
pub(crate) async fn list(
    db: &DatabaseConnection,
    selection: &ParkedSelection<'_>,
    limit: u32,
) -> Result<Vec<ParkedEvent>, StoreError> {
    let own = if selection.consumer.is_some() {
        "substr(aggregate_type, 1, 255) AS tracked_type, ordering_key AS sequence_id,
         (SELECT p.last_sequence FROM outbox_consumer_positions p
          WHERE p.consumer_name = q.consumer_name AND p.ordering_key = q.ordering_key) AS last_applied_sequence"
    } else {
        &format!("{TRACKED_TYPE} AS tracked_type, sequence_id, NULL AS last_applied_sequence")
    };
    let columns = format!(
        "event_id, substr(aggregate_id, 1, 255) AS aggregate_id, aggregate_sequence, reason, attempt_count, since,
         COALESCE(event_type, '') AS type_name, substr(last_error, 1, {}) AS last_error, {own}, {} AS revision,
         retry_at IS NOT NULL AS will_retry, (retry_at IS NOT NULL AND retry_at <= changed_at) AS was_made_due",
        StoredError::MAX_STORED_CHARS,
        selection.revision()
    );
    let mut rows: Vec<ParkedEvent> =
        query(db, selection, &columns, &format!("ORDER BY event_id LIMIT {limit}")).await?;
    if selection.consumer.is_some() {
        // An inbox stores the sequence's ID only as a part of the ordering key.
        for row in &mut rows {
            row.sequence_id = crate::event::OrderingKey::parse(&row.sequence_id).map_or("", |key| key.id).to_owned();
        }
    }
    Ok(rows)
}

/// Returns the ID and revision of every event, ordered by ID.
pub(crate) async fn revisions(
    db: &DatabaseConnection,
    selection: &ParkedSelection<'_>,
) -> Result<Vec<(Uuid, i64)>, StoreError> {
    query(db, selection, &format!("event_id, {} AS revision", selection.revision()), "ORDER BY event_id").await
}

const COUNT: &str = "count(*) AS total, max(changed_at) AS last_change";

/// Returns the number of events, and the time at which the last of them changed.
pub(crate) async fn count(db: &DatabaseConnection, selection: &ParkedSelection<'_>) -> Result<Count, StoreError> {
    let (events, last_change) =
        query::<(u64, Option<DateTime<Utc>>)>(db, selection, COUNT, "").await?.pop().unwrap_or_default();
    Ok(Count { events, as_of: last_change.unwrap_or(DateTime::UNIX_EPOCH) })
}

/// Returns the `limit` largest groups.
pub(crate) async fn groups(
    db: &DatabaseConnection,
    selection: &ParkedSelection<'_>,
    limit: u32,
) -> Result<Vec<Group>, StoreError> {
    let columns = format!(
        "reason, COALESCE(event_type, '') AS type_name, COALESCE(error_group, 'none') AS group_name,
         min(substr(last_error, 1, {})) AS last_error, min(since) AS oldest, {COUNT}",
        StoredError::MAX_STORED_CHARS
    );
    query(db, selection, &columns, &format!("GROUP BY 1, 2, 3 ORDER BY total DESC, 1, 2, 3 LIMIT {limit}")).await
}
