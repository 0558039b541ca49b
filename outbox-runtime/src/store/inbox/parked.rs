//! Repairs of parked events: their reason and time change, or the envelope that is stored with them.

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, QueryResult, Value};
use uuid::Uuid;

use super::{Inbox, storable, stored};
use crate::{
    db::{Begun, StoreError, TxError, autocommit, begin},
    event::Envelope,
    store::{dialect::Dialect, outbox::holds::read_committed},
};

/// A parked event.
#[derive(Clone, Debug)]
pub(crate) struct ParkedRow {
    pub(crate) event_id: Uuid,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) aggregate_sequence: i64,
    /// Or what is wrong with it.
    pub(crate) envelope: Result<Envelope, String>,
    pub(crate) reason: String,
    pub(crate) attempts: u32,
    pub(crate) error: Option<String>,
    pub(crate) since: DateTime<Utc>,
    /// The last sequence of its aggregate that was applied.
    pub(crate) applied: Option<i64>,
}

/// Parked events that wait for something else than one before them, in the order of their ids.
pub(crate) async fn list(
    db: &DatabaseConnection,
    consumer: &str,
    after: Option<Uuid>,
    most: u32,
) -> Result<Vec<ParkedRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let values: [Value; 3] = [consumer.into(), dialect.uuid(after.unwrap_or_default()), i64::from(most).into()];
    let statement = dialect.statement(dialect.parked().list, values);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    rows.iter().map(|row| parked_row(dialect, row)).collect()
}

fn parked_row(dialect: Dialect, row: &QueryResult) -> Result<ParkedRow, StoreError> {
    let attempts: i32 = row.try_get("", "attempt_count")?;
    Ok(ParkedRow {
        event_id: dialect.get_uuid(row, "event_id")?,
        aggregate_type: row.try_get("", "aggregate_type")?,
        aggregate_id: row.try_get("", "aggregate_id")?,
        aggregate_sequence: row.try_get("", "aggregate_sequence")?,
        envelope: stored(row),
        reason: row.try_get("", "reason")?,
        attempts: u32::try_from(attempts).unwrap_or(0),
        error: row.try_get("", "last_error")?,
        since: dialect.get_timestamp(row, "since")?,
        applied: row.try_get("", "applied")?,
    })
}

/// Makes all quarantined events due now, of this aggregate type where it is given; their number.
pub(crate) async fn retry_all(
    db: &DatabaseConnection,
    consumer: &str,
    aggregate_type: Option<&str>,
) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let values = vec![consumer.into(), aggregate_type.map(str::to_owned).into()];
    dialect.make_due(db, dialect.parked().retry_all, values).await
}

/// A parked event whose aggregate is locked for this consumer until the repair is written: nothing is applied meanwhile.
pub(crate) struct ParkedRepair {
    tx: Begun,
    dialect: Dialect,
    inbox: Inbox,
    consumer: String,
    pub(crate) row: ParkedRow,
    /// The last sequence applied.
    pub(crate) mark: i64,
}

/// Why there is nothing to repair.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NotOpened {
    /// It is not parked, or waits for one before it.
    NotParked,
    /// A rebuild has the consumer.
    BeingRebuilt,
}

impl ParkedRepair {
    pub(crate) async fn open(
        db: &DatabaseConnection,
        consumer: &str,
        event_id: Uuid,
    ) -> Result<Result<Self, NotOpened>, StoreError> {
        let dialect = Dialect::of(db)?;
        let inbox = Inbox::new(db, consumer.to_owned())?;
        inbox.gate.ensure(db).await?;
        let tx = begin(db, read_committed(dialect)).await?;
        if inbox.gate.shut_by(&tx).await?.is_some() {
            tx.rollback().await?;
            return Ok(Err(NotOpened::BeingRebuilt));
        }
        let found = dialect.statement(dialect.parked().get, [consumer.into(), dialect.uuid(event_id)]);
        if let Some(row) = tx.query_one_raw(found.clone()).await? {
            let row = parked_row(dialect, &row)?;
            let aggregate = (&*row.aggregate_type, &*row.aggregate_id);
            let mark = inbox.lock_position(&tx, aggregate, row.aggregate_sequence.saturating_sub(1)).await?;
            // As it is under the lock.
            if let Some(row) = tx.query_one_raw(found).await? {
                let row = parked_row(dialect, &row)?;
                return Ok(Ok(Self { tx, dialect, inbox, consumer: consumer.to_owned(), row, mark }));
            }
        }
        tx.rollback().await?;
        Ok(Err(NotOpened::NotParked))
    }

    /// With all attempts before it.
    pub(crate) async fn retry(self) -> Result<(), StoreError> {
        self.run(self.dialect.parked().retry, []).await?;
        self.commit().await
    }

    /// Something else stands in its place from now on.
    pub(crate) async fn replace(
        self,
        kind: &'static str,
        envelope: &Envelope,
        who: &str,
        why: &str,
    ) -> Result<(), StoreError> {
        let json = json_of(envelope)?;
        self.note(kind, Some(json.clone()), who, why).await?;
        self.run(self.dialect.parked().replace, [json.into()]).await?;
        self.commit().await
    }

    /// As if it had been applied, without a trace in the order of its aggregate: it is behind the mark, or another event has
    /// its number.
    pub(crate) async fn take_away(self, marker: &Envelope, who: &str, why: &str) -> Result<(), StoreError> {
        self.note("skip", Some(json_of(marker)?), who, why).await?;
        self.inbox.claim(&self.tx, self.row.event_id).await?;
        self.inbox.unpark(&self.tx, self.row.event_id).await?;
        self.inbox.wake_first(&self.tx, self.aggregate(), self.mark).await?;
        self.commit().await
    }

    /// Another parked event has the same number.
    pub(crate) async fn has_twin(&self) -> Result<bool, StoreError> {
        let (consumer, event_id) = (self.consumer.as_str().into(), self.dialect.uuid(self.row.event_id));
        let (aggregate_type, aggregate_id) = self.aggregate();
        let values =
            [consumer, event_id, aggregate_type.into(), aggregate_id.into(), self.row.aggregate_sequence.into()];
        let twin = self.dialect.statement(self.dialect.parked().twin, values);
        Ok(self.tx.query_one_raw(twin).await?.is_some())
    }

    /// No parked event of its aggregate is before it.
    pub(crate) async fn is_first(&self) -> Result<bool, StoreError> {
        let first = self.inbox.first_parked(&self.tx, self.aggregate()).await?;
        Ok(first.is_some_and(|first| first.event_id == self.row.event_id))
    }

    /// What is missing before it is waited for no longer.
    pub(crate) async fn accept_gap(self, who: &str, why: &str) -> Result<(), StoreError> {
        self.note("accept_gap", None, who, why).await?;
        self.inbox.advance(&self.tx, self.aggregate(), self.row.aggregate_sequence - 1).await?;
        self.run(self.dialect.parked().retry, []).await?;
        self.commit().await
    }

    fn aggregate(&self) -> (&str, &str) {
        (&self.row.aggregate_type, &self.row.aggregate_id)
    }

    pub(crate) async fn give_up(self) -> Result<(), StoreError> {
        Ok(self.tx.rollback().await?)
    }

    async fn note(
        &self,
        kind: &'static str,
        replacement: Option<serde_json::Value>,
        who: &str,
        why: &str,
    ) -> Result<(), StoreError> {
        let repair_id = self.dialect.uuid(Uuid::now_v7());
        let values = [repair_id, kind.into(), who.into(), why.into(), replacement.into()];
        self.run(self.dialect.parked().note, values).await
    }

    async fn run<const N: usize>(&self, text: &str, more: [Value; N]) -> Result<(), StoreError> {
        let mut values: Vec<Value> = vec![self.consumer.as_str().into(), self.dialect.uuid(self.row.event_id)];
        values.extend(more);
        self.tx.execute_raw(self.dialect.statement(text, values)).await?;
        Ok(())
    }

    async fn commit(self) -> Result<(), StoreError> {
        Ok(self.tx.commit().await.map_err(TxError::Commit)?)
    }
}

fn json_of(envelope: &Envelope) -> Result<serde_json::Value, DbErr> {
    storable(envelope).map_err(|error| DbErr::Json(error.to_string()))
}
