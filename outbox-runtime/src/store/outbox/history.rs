//! Reads the log for the backfill of a subscription.
//!
//! An event is *history* if it is neither pending nor in the subscription's queue. Nothing is deleted from that queue
//! until the backfill has finished.

use std::collections::HashSet;

use sea_orm::{DatabaseConnection, DbErr, FromQueryResult as _, QueryResult, Value};
use uuid::Uuid;

use super::{
    payloads::{self, PayloadColumns, PayloadRow},
    pending::envelope,
    replays::LogPosition,
};
use crate::{
    db::{
        Dialect, StoreError,
        autocommit::{self, Plan},
    },
    event::Envelope,
};

const PAGE_ROWS: usize = 1_000;

#[derive(Debug)]
pub(crate) struct HistoryRow {
    pub(crate) event_id: Uuid,
    /// An error if the row cannot be decoded.
    pub(crate) event: Result<Envelope, DbErr>,
    position: LogPosition,
    is_pending: bool,
    omitted_bytes: Option<usize>,
}

impl HistoryRow {
    fn decode(dialect: Dialect, row: &QueryResult) -> Result<Self, StoreError> {
        let event_id = dialect.get_uuid(row, "event_id")?;
        Ok(Self {
            event_id,
            event: envelope(dialect, row, event_id),
            position: LogPosition::from_query_result(row, "")?,
            is_pending: row.try_get("", "is_pending")?,
            omitted_bytes: payloads::omitted_bytes(row, 14)?,
        })
    }
}

impl PayloadRow for HistoryRow {
    fn event_mut(&mut self) -> Option<(&mut Envelope, Option<usize>)> {
        (!self.is_pending).then_some((self.event.as_mut().ok()?, self.omitted_bytes))
    }

    fn set_corrupt(&mut self, problem: String) {
        self.event = Err(DbErr::Type(problem));
    }
}

/// Returns the history in the page of the log that follows `after`, with repairs applied. Also returns the end of that
/// page, unless it is the last one.
pub(crate) async fn read(
    db: &DatabaseConnection,
    subscription: i64,
    after: &LogPosition,
    max_bytes: usize,
) -> Result<(Vec<HistoryRow>, Option<LogPosition>), StoreError> {
    let dialect = Dialect::of(db)?;
    let PayloadColumns { content, omitted } = PayloadColumns::new(dialect, "r", PAGE_ROWS, max_bytes);
    // MariaDB cannot seek in an index with a row comparison.
    let (index, range) = if dialect == Dialect::MySql {
        let range = "e.sequence_name > $1 OR e.sequence_name = $1
                     AND (e.sequence_id > $2 OR e.sequence_id = $2 AND e.aggregate_sequence > $3)";
        ("FORCE INDEX (outbox_events_sequence)", range)
    } else {
        ("", "(e.sequence_name, e.sequence_id, e.aggregate_sequence) > ($1, $2, $3)")
    };
    // `envelope` reads columns by index. The zeros take the place of two columns that only pending rows have.
    let sql = format!(
        "SELECT 0, 0, e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
           CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END AS event_type,
           COALESCE(r.schema_version, e.schema_version) AS schema_version, {content}, e.occurred_at,
           e.producer_id, e.sequence_name, e.sequence_id, {omitted}, p.event_id IS NOT NULL AS is_pending,
           e.schema_version AS stored_version
         FROM outbox_events e {index}
         LEFT JOIN outbox_pending p ON p.event_id = e.event_id
         LEFT JOIN outbox_repairs r ON r.event_id = e.event_id
         WHERE {range} ORDER BY e.sequence_name, e.sequence_id, e.aggregate_sequence LIMIT {PAGE_ROWS}"
    );
    let values: [Value; 3] =
        [after.sequence_name.as_str().into(), after.sequence_id.as_str().into(), after.sequence.into()];
    let statement = dialect.statement(sql, values);
    let rows =
        autocommit::query_map(Plan::Custom(db), || statement.clone(), |row| HistoryRow::decode(dialect, row)).await?;
    let page = payloads::load(db, rows, max_bytes).await?;
    let (has_more, mut rows) = (page.is_truncated || page.rows.len() == PAGE_ROWS, page.rows);
    let end = rows.last().filter(|_| has_more).map(|row| row.position.clone());

    // This must follow the read of the log, because an event is queued before it stops being pending. A condition on
    // the subscription would let the planner scan its whole queue.
    let sql = format!(
        "SELECT d.subscription_id, d.event_id FROM {} j {} outbox_deliveries d ON d.event_id = j.event_id",
        dialect.uuid_table("$1"),
        dialect.ordered_join()
    );
    let statement = dialect.statement(sql, [dialect.list(rows.iter().map(|row| row.event_id))]);
    let mut queued = HashSet::new();
    for row in autocommit::query_all(Plan::Custom(db), || statement.clone()).await? {
        if row.try_get::<i64>("", "subscription_id")? == subscription {
            queued.insert(dialect.get_uuid(&row, "event_id")?);
        }
    }
    rows.retain(|row| !row.is_pending && !queued.contains(&row.event_id));
    Ok((rows, end))
}

/// Returns whether the log contains a published event.
pub(crate) async fn exists(db: &DatabaseConnection) -> Result<bool, StoreError> {
    let sql = "SELECT 1 FROM outbox_events e
               WHERE NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id) LIMIT 1";
    Ok(autocommit::query_one(db, &Dialect::of(db)?.statement(sql, [])).await?.is_some())
}

/// Returns the name and ID of a sequence that has lost events to retention. Reads the log's whole sequence index.
pub(crate) async fn find_expired(db: &DatabaseConnection) -> Result<Option<(String, String)>, StoreError> {
    let sql = "SELECT s.sequence_name, s.sequence_id FROM outbox_sequences s
               WHERE s.last_sequence > (SELECT count(*) FROM outbox_events e
                                        WHERE e.sequence_name = s.sequence_name AND e.sequence_id = s.sequence_id)
               LIMIT 1";
    let statement = Dialect::of(db)?.statement(sql, []);
    // A snapshot on MariaDB can show an event without its predecessor, so a second read must confirm the loss.
    if autocommit::query_one(db, &statement).await?.is_none() {
        return Ok(None);
    }
    let Some(row) = autocommit::query_one(db, &statement).await? else { return Ok(None) };
    Ok(Some((row.try_get_by_index(0)?, row.try_get_by_index(1)?)))
}
