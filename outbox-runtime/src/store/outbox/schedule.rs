//! Changes to scheduled events.
//!
//! An event is scheduled while its `outbox_pending.available_at` is set. The relay [claims](claim) a due event by
//! clearing that column, and only publishes what it reads afterwards. A cancellation clears it too, so the row lock
//! decides between them.

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait, DatabaseConnection, DbErr, QueryResult};
use serde_json::json;
use uuid::Uuid;

use super::repair::{self, SKIP_MARKER_VERSION};
use crate::{
    db::{Dialect, StoreError, TxError, autocommit, begin, dialect::mysql::uuid_table, read_committed},
    event::DomainEvent,
};

/// A saved event that can still be cancelled or rescheduled.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScheduledEvent {
    /// The ID assigned by `emit_at`.
    pub event_id: Uuid,
    /// The wire name under which the event was stored.
    pub event_type: String,
    /// The earliest publication time.
    pub available_at: DateTime<Utc>,
}

impl ScheduledEvent {
    /// Returns whether this is an event of type `E`, under its current or a former name.
    pub fn is<E: DomainEvent>(&self) -> bool {
        self.event_type == E::TYPE || E::FORMERLY.contains(&self.event_type.as_str())
    }
}

/// A change to a scheduled event.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ScheduleChange<'a> {
    /// Publishes a skip marker without delay.
    Cancel {
        actor: &'a str,
        reason: &'a str,
    },
    /// Publishes the event without delay.
    Release,
    Move(DateTime<Utc>),
}

/// Returns the scheduled events of one aggregate in sequence order.
pub(crate) async fn list(
    db: &impl ConnectionTrait,
    dialect: Dialect,
    sequence_name: &str,
    sequence_id: &str,
) -> Result<Vec<ScheduledEvent>, DbErr> {
    let sql = "SELECT e.event_id, e.event_type, p.available_at
               FROM outbox_events e JOIN outbox_pending p ON p.event_id = e.event_id
               WHERE e.sequence_name = $1 AND e.sequence_id = $2 AND p.available_at IS NOT NULL
               ORDER BY e.aggregate_sequence";
    let rows = db.query_all_raw(dialect.statement(sql, [sequence_name.into(), sequence_id.into()])).await?;
    let decode = |row: &QueryResult| -> Result<ScheduledEvent, DbErr> {
        Ok(ScheduledEvent {
            event_id: dialect.get_uuid(row, "event_id")?,
            event_type: row.try_get("", "event_type")?,
            available_at: dialect.get_timestamp(row, "available_at")?,
        })
    };
    rows.iter().map(decode).collect()
}

/// Returns the earliest publication time of an event, or `None` if it is not scheduled.
pub(crate) async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<DateTime<Utc>>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT available_at FROM outbox_pending WHERE event_id = $1 AND available_at IS NOT NULL";
    let row = autocommit::query_one(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await?;
    Ok(row.map(|row| dialect.get_timestamp(&row, "available_at")).transpose()?)
}

/// Applies `change`, whose statements must commit together. Returns `false` if the event is not scheduled, or if
/// its sequence ID does not start with `prefix`.
pub(crate) async fn apply(
    tx: &impl ConnectionTrait,
    dialect: Dialect,
    event_id: Uuid,
    prefix: &str,
    change: ScheduleChange<'_>,
) -> Result<bool, DbErr> {
    let mut values = vec![dialect.uuid(event_id)];
    let (available_at, retry_at) = if let ScheduleChange::Move(instant) = change {
        values.push(dialect.timestamp(instant));
        ("$2", "$2")
    } else {
        ("NULL", dialect.now())
    };
    let mut sql = format!(
        "UPDATE outbox_pending SET available_at = {available_at} WHERE event_id = $1 AND available_at IS NOT NULL"
    );
    let mut update_values = values.clone();
    if !prefix.is_empty() {
        update_values.push(prefix.into());
        let (length, number) = (prefix.chars().count(), update_values.len());
        sql = format!(
            "{sql} AND EXISTS (SELECT 1 FROM outbox_events e
                               WHERE e.event_id = $1 AND substr(e.sequence_id, 1, {length}) = ${number})"
        );
    }
    if tx.execute_raw(dialect.statement(sql, update_values)).await?.rows_affected() == 0 {
        return Ok(false);
    }

    // Under `REPEATABLE READ`, MySQL's snapshot may predate the row that the update has found.
    let latest = if dialect == Dialect::MySql { "LOCK IN SHARE MODE" } else { "" };
    let sql = format!(
        "SELECT p.held, e.event_type, e.schema_version, e.sequence_name, e.sequence_id
         FROM outbox_pending p LEFT JOIN outbox_events e ON e.event_id = p.event_id WHERE p.event_id = $1 {latest}"
    );
    let row = tx.query_one_raw(dialect.statement(sql, [dialect.uuid(event_id)])).await?;
    let row = row.ok_or(DbErr::RecordNotUpdated)?;

    // A later hold takes the new time from the pending row, or is due at once if that row is still locked.
    if row.try_get::<bool>("", "held")? {
        let mut filter = "event_id = $1 AND state = 'scheduled'".to_owned();
        // The primary key is unknown if the event is missing from the log.
        for column in ["sequence_name", "sequence_id"] {
            if let Some(value) = row.try_get::<Option<String>>("", column)? {
                values.push(value.into());
                filter = format!("{filter} AND {column} = ${}", values.len());
            }
        }
        let sql = format!("UPDATE outbox_holds SET retry_at = {retry_at} WHERE {filter}");
        tx.execute_raw(dialect.statement(sql, values)).await?;
    }

    if let ScheduleChange::Cancel { actor, reason } = change {
        let event_type = row.try_get::<Option<String>>("", "event_type")?.unwrap_or_default();
        let version = row.try_get::<Option<i32>>("", "schema_version")?.unwrap_or_default();
        let marker = json!({ "event_type": event_type, "schema_version": version, "reason": reason });
        let sql = "INSERT INTO outbox_repairs (event_id, kind, payload, schema_version, actor, reason)
                   VALUES ($1, 'skip', $2, $3, $4, $5)";
        let values =
            [dialect.uuid(event_id), marker.into(), i32::from(SKIP_MARKER_VERSION).into(), actor.into(), reason.into()];
        tx.execute_raw(dialect.statement(sql, values)).await?;
    }
    Ok(true)
}

/// Like [`apply`], but in its own transaction and with an audit entry of a kind, an actor and a reason.
pub(crate) async fn apply_audited(
    db: &DatabaseConnection,
    event_id: Uuid,
    change: ScheduleChange<'_>,
    entry: [&str; 3],
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let tx = begin(db, read_committed(db)).await?;
    if !apply(&tx, dialect, event_id, "", change).await? {
        tx.rollback().await?;
        return Ok(false);
    }
    repair::audit(&tx, dialect, event_id, entry).await?;
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(true)
}

/// Ends the schedule of those `events` that are due. Skips any that an open transaction is changing.
pub(super) async fn claim(db: &DatabaseConnection, events: &[Uuid]) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let update = match dialect {
        Dialect::Postgres => format!(
            "UPDATE outbox_pending SET available_at = NULL WHERE event_id = ANY (ARRAY(
               SELECT event_id FROM outbox_pending WHERE event_id = ANY ($1) AND available_at <= {now}
               FOR UPDATE SKIP LOCKED))"
        ),
        Dialect::MySql => return claim_mysql(db, events).await,
        Dialect::Sqlite => format!(
            "UPDATE outbox_pending SET available_at = NULL WHERE {} AND available_at <= {now}",
            dialect.in_list("event_id", "$1")
        ),
    };
    let statement = dialect.statement(update, [dialect.uuids(events)]);
    autocommit::query_all(autocommit::Plan::Custom(db), || statement.clone()).await.map(drop)
}

async fn claim_mysql(db: &DatabaseConnection, events: &[Uuid]) -> Result<(), StoreError> {
    let dialect = Dialect::MySql;
    let (rows, now) = (mysql_pending_rows(), dialect.now());
    let select = format!(
        "SELECT p.event_id FROM {rows} WHERE p.available_at <= {now}
         /*M! FOR UPDATE SKIP LOCKED */ /*!80001 FOR UPDATE OF p SKIP LOCKED */"
    );
    let tx = begin(db, read_committed(db)).await?;
    let locked = tx.query_all_raw(dialect.statement(select, [dialect.uuids(events)])).await?;
    let ids = locked.iter().map(|row| dialect.get_uuid(row, 0)).collect::<Result<Vec<_>, _>>()?;
    let update = format!("UPDATE {rows} SET p.available_at = NULL");
    tx.execute_raw(dialect.statement(update, [dialect.uuids(&ids)])).await?;
    Ok(tx.commit().await.map_err(TxError::from_commit)?)
}

/// Locks the pending rows of `events` and returns their IDs, except for those that an open transaction is changing.
pub(super) async fn try_lock(tx: &impl ConnectionTrait, dialect: Dialect, events: &[Uuid]) -> Result<Vec<Uuid>, DbErr> {
    let sql = match dialect {
        Dialect::Postgres => {
            "SELECT event_id FROM outbox_pending WHERE event_id = ANY ($1) FOR UPDATE SKIP LOCKED".to_owned()
        }
        Dialect::MySql => format!(
            "SELECT p.event_id FROM {} /*M! FOR UPDATE SKIP LOCKED */ /*!80001 FOR UPDATE OF p SKIP LOCKED */",
            mysql_pending_rows()
        ),
        // SQLite allows one writer at a time.
        Dialect::Sqlite => return Ok(events.to_vec()),
    };
    let rows = tx.query_all_raw(dialect.statement(sql, [dialect.uuids(events)])).await?;
    rows.iter().map(|row| dialect.get_uuid(row, 0)).collect()
}

/// Returns a join that yields the pending rows `p` of the events in `$1`.
fn mysql_pending_rows() -> String {
    format!("{} j STRAIGHT_JOIN outbox_pending p FORCE INDEX (PRIMARY) ON p.event_id = j.event_id", uuid_table("$1"))
}
