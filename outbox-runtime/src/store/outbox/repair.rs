//! Repairs of quarantined events: a hold's state and time change, and a payload is laid over the log.

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, QueryResult};
use uuid::Uuid;

use super::holds::{read_committed, repair};
use crate::{
    db::{StoreError, TransactionGuard, TxError, autocommit, begin},
    store::dialect::Dialect,
};

/// A quarantined event, as it would be published.
#[derive(Debug)]
pub(crate) struct QuarantinedRow {
    pub(crate) event_id: Uuid,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) aggregate_sequence: i64,
    /// What the log says, if it has the event.
    pub(crate) event: Option<(String, i32, serde_json::Value)>,
    pub(crate) attempts: u32,
    pub(crate) error: Option<String>,
    pub(crate) since: DateTime<Utc>,
    pub(crate) is_replaced: bool,
}

/// At most `most` quarantined events with ids above `after`, in the order of their ids.
pub(crate) async fn list(
    db: &DatabaseConnection,
    after: Option<Uuid>,
    most: u32,
) -> Result<Vec<QuarantinedRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let values = [dialect.uuid(after.unwrap_or_default()), i64::from(most).into()];
    let statement = dialect.statement(dialect.repairs().list, values);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    rows.iter().map(|row| quarantined_row(dialect, row)).collect()
}

/// A quarantined event, or one that is being tried again.
pub(crate) async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<QuarantinedRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let row = autocommit::query_one(db, &dialect.statement(dialect.repairs().find, [dialect.uuid(event_id)])).await?;
    row.map(|row| quarantined_row(dialect, &row)).transpose()
}

fn quarantined_row(dialect: Dialect, row: &QueryResult) -> Result<QuarantinedRow, StoreError> {
    let event_type: Option<String> = row.try_get("", "event_type")?;
    let event = match event_type {
        Some(ty) => Some((ty, row.try_get("", "schema_version")?, row.try_get("", "payload")?)),
        None => None,
    };
    let attempts: i32 = row.try_get("", "attempt_count")?;
    Ok(QuarantinedRow {
        event_id: dialect.get_uuid(row, "event_id")?,
        aggregate_type: row.try_get("", "aggregate_type")?,
        aggregate_id: row.try_get("", "aggregate_id")?,
        aggregate_sequence: row.try_get("", "aggregate_sequence")?,
        event,
        attempts: u32::try_from(attempts).unwrap_or(0),
        error: row.try_get("", "last_error")?,
        since: dialect.get_timestamp(row, "since")?,
        is_replaced: row.try_get("", "is_replaced")?,
    })
}

/// Makes the hold of which this event is the head due now, with all attempts before it. `false`: there is none.
pub(crate) async fn retry(db: &DatabaseConnection, event_id: Uuid) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let statement = dialect.statement(dialect.texts().retry_hold, [dialect.uuid(event_id)]);
    Ok(autocommit::execute(db, &statement).await? > 0)
}

/// Makes every quarantined hold due now, of these types where they are given; their number.
pub(crate) async fn retry_all(
    db: &DatabaseConnection,
    aggregate_type: Option<&str>,
    event_type: Option<&str>,
) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let values = [aggregate_type.map(str::to_owned).into(), event_type.map(str::to_owned).into()];
    autocommit::execute(db, &dialect.statement(dialect.texts().retry_holds, values)).await
}

/// A held event, locked until the repair is written.
pub(crate) struct Repair {
    tx: TransactionGuard,
    dialect: Dialect,
    event_id: Uuid,
    /// Its type and version, if the log has it.
    pub(crate) stored: Option<(String, i32)>,
}

impl Repair {
    /// `None`: no hold has this event as its head, or it was published.
    pub(crate) async fn open(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<Self>, StoreError> {
        let dialect = Dialect::of(db)?;
        let tx = begin(db, read_committed(dialect)).await?;
        // The update locks the hold, so that the relay does not read half of a repair.
        let retried = tx.execute_raw(dialect.statement(dialect.texts().retry_hold, [dialect.uuid(event_id)])).await?;
        if retried.rows_affected() == 0 {
            tx.rollback().await?;
            return Ok(None);
        }
        let row = tx.query_one_raw(dialect.statement(dialect.texts().stored_event, [dialect.uuid(event_id)])).await?;
        let Some(row) = row else {
            tx.rollback().await?;
            return Ok(None);
        };
        let ty: Option<String> = row.try_get("", "event_type")?;
        let stored = ty.map(|ty| Ok::<_, DbErr>((ty, row.try_get("", "schema_version")?))).transpose()?;
        Ok(Some(Self { tx, dialect, event_id, stored }))
    }

    pub(crate) async fn write(
        self,
        kind: &'static str,
        payload: &serde_json::Value,
        schema_version: u16,
        who: &str,
        why: &str,
    ) -> Result<(), StoreError> {
        repair(&self.tx, self.dialect, self.event_id, kind, payload, schema_version, who, why).await?;
        Ok(self.tx.commit().await.map_err(TxError::Commit)?)
    }

    pub(crate) async fn give_up(self) -> Result<(), StoreError> {
        Ok(self.tx.rollback().await?)
    }
}
