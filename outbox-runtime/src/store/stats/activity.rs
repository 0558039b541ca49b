//! Recent throughput, and the audit logs of repairs.

use std::{collections::BTreeMap, time::Duration};

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, Value};
use uuid::Uuid;

use super::query::{fetch, millis_since};
use crate::db::{Dialect, FromRow, StoreError};

const THROUGHPUT_WINDOW: Duration = Duration::from_mins(15);
const THROUGHPUT_ROWS: u32 = 10_000;

/// The number of events in each second of a recent period.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Throughput {
    /// The length of the period, which ends now. It is 15 minutes, or as far back as the latest 10,000 events go.
    pub window: Duration,
    /// The number of events by their age in whole seconds. Omits seconds without events.
    pub by_age: BTreeMap<u64, u64>,
}

/// Counts the events that the outbox has recorded, or that `consumer` has processed.
pub(crate) async fn throughput(db: &DatabaseConnection, consumer: Option<&str>) -> Result<Throughput, StoreError> {
    let dialect = Dialect::of(db)?;
    let (rows, time) = match consumer {
        None => ("outbox_events WHERE", "recorded_at"),
        Some(_) => ("outbox_consumer_processed WHERE consumer_name = $1 AND", "processed_at"),
    };
    let cutoff = dialect.cutoff(&THROUGHPUT_WINDOW.as_millis().to_string());
    let age = millis_since(dialect, time);
    let divide = if dialect == Dialect::MySql { "DIV" } else { "/" };
    let sql = format!(
        "SELECT {age} {divide} 1000 AS age, count(*) AS events
         FROM (SELECT {time} FROM {rows} {time} > {cutoff} ORDER BY {time} DESC LIMIT {THROUGHPUT_ROWS}) recent GROUP BY 1"
    );
    let mut by_age = BTreeMap::new();
    for (age, events) in fetch::<(u64, u64)>(db, &sql, consumer.map(Value::from).as_slice()).await? {
        *by_age.entry(age).or_default() += events;
    }
    let oldest = by_age.keys().last().filter(|_| by_age.values().sum::<u64>() >= THROUGHPUT_ROWS.into());
    Ok(Throughput { window: oldest.map_or(THROUGHPUT_WINDOW, |age| Duration::from_secs(age + 1)), by_age })
}

/// A recorded repair.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct AuditEntry {
    /// The ID of the entry. IDs increase with time, by the clock of the process that made the repair.
    pub id: Uuid,
    /// The time of the repair, by the database clock.
    pub repaired_at: DateTime<Utc>,
    /// The action, such as `retry`, `pause`, `cancel_timer` or `saga_abort`.
    pub kind: String,
    /// The event or timer. It is nil if the action concerns neither.
    pub event_id: Uuid,
    /// The consumer or saga, if the action concerns one.
    pub consumer: Option<String>,
    /// A JSON array that starts with the key of a saga instance.
    saga: Option<serde_json::Value>,
    /// The person or process that made the repair.
    pub actor: String,
    /// The reason that the actor gave.
    pub reason: String,
}

impl AuditEntry {
    /// Returns the key of the repaired saga instance, if there is one.
    pub fn saga_key(&self) -> Option<&str> {
        self.saga.as_ref()?.get(0)?.as_str()
    }
}

/// Returns up to `limit` entries of the inbox or outbox with an ID below `before`, newest first.
pub(crate) async fn audit_log(
    db: &DatabaseConnection,
    is_inbox: bool,
    before: Uuid,
    limit: u32,
) -> Result<Vec<AuditEntry>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = if is_inbox {
        "SELECT repair_id AS id, repaired_at, kind, event_id, actor, reason, NULLIF(consumer_name, '') AS consumer,
           CASE WHEN kind LIKE 'saga%' THEN original END AS saga
         FROM outbox_consumer_repairs WHERE repair_id < $1 ORDER BY repair_id DESC LIMIT $2"
    } else {
        "SELECT audit_id AS id, repaired_at, kind, event_id, actor, reason, consumer_name AS consumer, NULL AS saga
         FROM outbox_audit WHERE audit_id < $1 ORDER BY audit_id DESC LIMIT $2"
    };
    fetch(db, sql, &[dialect.uuid(before), i64::from(limit).into()]).await
}
