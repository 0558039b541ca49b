//! Looks up the state of events in a consumer's inbox.

use std::collections::HashMap;

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::record::Record;
use crate::db::{Dialect, FromRow, Params, Row as _, StoreError, autocommit};

#[derive(Debug, FromRow)]
#[allow(clippy::struct_excessive_bools, reason = "these are the columns of a query")]
pub(crate) struct Recorded {
    /// The value of `outbox_consumer_parked.reason`.
    pub(crate) parked: Option<String>,
    pub(crate) is_processed: bool,
    pub(crate) is_skipped: bool,
    pub(crate) is_unhandled: bool,
    pub(crate) is_superseded: bool,
}

/// Returns the columns of [`Recorded`] for consumer `$1` and the SQL expression `event_id`.
///
/// The subqueries are scalar, because a planner may answer a correlated `EXISTS` by reading the whole inbox.
fn columns(event_id: &str) -> String {
    let event = format!("t WHERE t.consumer_name = $1 AND t.event_id = {event_id}");
    format!(
        "(SELECT reason FROM outbox_consumer_parked {event}) AS parked,
         (SELECT 1 FROM outbox_consumer_processed {event}) IS NOT NULL AS is_processed,
         (SELECT unhandled_type FROM outbox_consumer_processed {event}) IS NOT NULL AS is_unhandled,
         (SELECT 1 FROM outbox_consumer_processed {event} AND superseded) IS NOT NULL AS is_superseded,
         ((SELECT 1 FROM outbox_consumer_parked {event} AND late) IS NULL
           AND COALESCE((SELECT skipped FROM outbox_consumer_processed {event}),
             (SELECT 1 FROM outbox_consumer_repairs {event} AND kind = 'skip' LIMIT 1) IS NOT NULL)) AS is_skipped"
    )
}

pub(crate) async fn find(db: &DatabaseConnection, consumer: &str, event_id: Uuid) -> Result<Recorded, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("SELECT {}", columns("$2"));
    autocommit::fetch_one(db, &dialect.statement(sql, [consumer.into(), dialect.uuid(event_id)])).await
}

pub(crate) async fn find_all(
    db: &DatabaseConnection,
    consumer: &str,
    ids: &[Uuid],
) -> Result<HashMap<Uuid, Recorded>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("SELECT j.event_id, {} FROM {} j", columns("j.event_id"), dialect.uuid_table("$2"));
    let statement = dialect.statement(sql, [consumer.into(), dialect.uuids(ids)]);
    let mut found = HashMap::new();
    for row in autocommit::query_all(db, || statement.clone()).await? {
        found.insert(row.get::<Uuid>("event_id")?, Recorded::from_row(&row)?);
    }
    Ok(found)
}

/// Returns whether the consumer has a parked event. With `until`, ignores those that were first parked later.
pub(crate) async fn has_parked(
    db: &DatabaseConnection,
    consumer: &str,
    until: Option<DateTime<Utc>>,
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params(vec![consumer.into()]);
    let filter = params.and("since <=", until.map(|time| dialect.timestamp(time)));
    let sql = format!("SELECT 1 FROM outbox_consumer_parked WHERE consumer_name = $1 {filter} LIMIT 1");
    Ok(autocommit::query_one(db, &dialect.statement(sql, params.0)).await?.is_some())
}

/// Returns whether the consumer has passed an event of this type without applying it. MySQL has no index for this.
pub(crate) async fn has_unhandled(
    db: &DatabaseConnection,
    consumer: &str,
    event_type: &str,
) -> Result<bool, StoreError> {
    let sql = "SELECT 1 FROM outbox_consumer_processed
               WHERE consumer_name = $1 AND unhandled_type = $2 AND NOT skipped LIMIT 1";
    let statement = Dialect::of(db)?.statement(sql, [consumer.into(), event_type.into()]);
    Ok(autocommit::query_one(db, &statement).await?.is_some())
}

pub(crate) async fn count_parked(db: &DatabaseConnection, consumer: &str) -> Result<u64, StoreError> {
    let sql = "SELECT count(*) FROM outbox_consumer_parked WHERE consumer_name = $1";
    autocommit::fetch_one(db, &Dialect::of(db)?.statement(sql, [consumer.into()])).await
}

pub(crate) async fn has_log(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let statement = Dialect::of(db)?.table_exists("outbox_events");
    Ok(autocommit::query_one(db, &statement).await?.is_some())
}

/// Returns whether the consumer filters out the event. That is only known if `db` has a readable log with the event.
pub(crate) async fn is_filtered(db: &DatabaseConnection, record: &Record, event_id: Uuid) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    if !record.coverage.has_filter() || !has_log(db).await? {
        return Ok(false);
    }
    let sql = "SELECT sequence_name, event_type FROM outbox_events WHERE event_id = $1";
    let found =
        autocommit::fetch_optional::<(String, String)>(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await;
    let Some((name, event_type)) = StoreError::unless_denied(found)?.flatten() else { return Ok(false) };
    Ok(!record.coverage.reads(&name) && !record.coverage.handles(&event_type))
}
