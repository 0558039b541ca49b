//! Looks up the state of one event in a consumer's inbox.

use sea_orm::{DatabaseConnection, FromQueryResult};
use uuid::Uuid;

use crate::db::{Dialect, StoreError, autocommit};

#[derive(Debug, FromQueryResult)]
pub(crate) struct Recorded {
    /// The value of `consumer_parked.reason`.
    pub(crate) parked: Option<String>,
    pub(crate) is_processed: bool,
    pub(crate) is_skipped: bool,
}

pub(crate) async fn find(db: &DatabaseConnection, consumer: &str, event_id: Uuid) -> Result<Recorded, StoreError> {
    let dialect = Dialect::of(db)?;
    let event = "WHERE consumer_name = $1 AND event_id = $2";
    let sql = format!(
        "SELECT (SELECT reason FROM consumer_parked {event}) AS parked,
           EXISTS (SELECT 1 FROM consumer_processed {event}) AS is_processed,
           (EXISTS (SELECT 1 FROM consumer_processed {event} AND skipped)
             OR EXISTS (SELECT 1 FROM consumer_repairs {event} AND kind = 'skip')) AS is_skipped"
    );
    let row = autocommit::query_one(db, &dialect.statement(sql, [consumer.into(), dialect.uuid(event_id)])).await?;
    Ok(Recorded::from_query_result(&row.ok_or(StoreError::NotMigrated)?, "")?)
}
