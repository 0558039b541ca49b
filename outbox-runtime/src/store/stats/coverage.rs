//! Looks up in a log the events that a consumer or another log refers to.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, Value};
use uuid::Uuid;

use super::verify::{Numbered, look_up};
use crate::db::{Dialect, FromRow, StoreError, autocommit};

/// A log's records for one number of a sequence.
#[derive(Clone, Debug, FromRow)]
pub(crate) struct Trace {
    /// The producer ID in the sequence's ordering key.
    pub(crate) producer_id: String,
    /// 0 if the outbox has no counter for the sequence.
    #[row(default)]
    pub(crate) last_sequence: i64,
    /// The number after which the sequence continues in another outbox.
    pub(crate) moved_after: Option<i64>,
    pub(crate) event_id: Option<Uuid>,
    pub(crate) recorded_at: Option<DateTime<Utc>>,
    pub(crate) occurred_at: Option<DateTime<Utc>>,
    /// The number of events up to this one, or 0 if they were not counted.
    #[row("event_count", default)]
    pub(crate) count: i64,
}

/// Returns a trace for each ID and number among the sequences named `name`. Counting reads the sequences' whole index.
pub(crate) async fn traces(
    db: &DatabaseConnection,
    name: &str,
    events: &[Numbered],
    counts: bool,
) -> Result<Vec<Trace>, StoreError> {
    const EVENTS: &str = "outbox_events e WHERE e.sequence_name = $1 AND e.sequence_id = j.k";
    const SEQUENCE: &str = "outbox_sequences s WHERE s.sequence_name = $1 AND s.sequence_id = j.k";
    let count =
        if counts { &format!("(SELECT count(*) FROM {EVENTS} AND e.aggregate_sequence <= j.s)") } else { "NULL" };
    let columns = format!(
        "(SELECT e.recorded_at FROM {EVENTS} AND e.aggregate_sequence = j.s) AS recorded_at,
         (SELECT e.occurred_at FROM {EVENTS} AND e.aggregate_sequence = j.s) AS occurred_at,
         COALESCE((SELECT s.producer_id FROM {SEQUENCE}), (SELECT e.producer_id FROM {EVENTS} LIMIT 1), m.producer_id)
           AS producer_id,
         (SELECT s.last_sequence FROM {SEQUENCE}) AS last_sequence,
         (SELECT s.moved_after FROM {SEQUENCE}) AS moved_after,
         (SELECT e.event_id FROM {EVENTS} AND e.aggregate_sequence = j.s) AS event_id, {count} AS event_count"
    );
    let found = look_up::<Trace>(db, name, events, &columns, "outbox_meta m ON true").await?;
    found.into_iter().collect::<Option<_>>().ok_or(StoreError::NotMigrated)
}

/// Returns the number and the stored size of the events with these sequence names, or of all events. Examines at most
/// `limit` for each name.
pub(crate) async fn measure(
    db: &DatabaseConnection,
    names: Option<BTreeSet<String>>,
    limit: u64,
) -> Result<(u64, u64), StoreError> {
    let dialect = Dialect::of(db)?;
    let integer = if dialect == Dialect::MySql { "SIGNED" } else { "bigint" };
    let filter = if names.is_some() { "WHERE e.sequence_name = $1" } else { "" };
    let sql = format!(
        "SELECT count(*), CAST(COALESCE(sum(t.size_bytes), 0) AS {integer})
         FROM (SELECT e.size_bytes FROM outbox_events e {filter} LIMIT {limit}) t"
    );
    let parts: Vec<Option<Value>> = match names {
        Some(names) => names.into_iter().map(|name| Some(name.into())).collect(),
        None => vec![None],
    };
    let (mut events, mut bytes) = (0, 0);
    for name in parts {
        let statement = dialect.statement(&sql, name);
        let (count, size): (i64, i64) = autocommit::fetch_one(autocommit::Plan::Custom(db), &statement).await?;
        events += count.unsigned_abs();
        bytes += size.unsigned_abs();
    }
    Ok((events, bytes))
}
