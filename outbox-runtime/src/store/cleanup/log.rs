//! Deletes published events from the log, together with their repair and publication records, and records
//! in `outbox_expired` how far the log is incomplete.
//!
//! The effective retention is `$1` milliseconds or the longest retention of a live process, whichever is greater. Each
//! statement computes it again, so a process that starts during a pass is taken into account.
//!
//! The table `outbox_expired` has the columns `event_type` and `expired_until`. It has the time of the newest deleted
//! event of each type.

use sea_orm::ConnectionTrait as _;
use uuid::Uuid;

use super::{
    lease::{CleanupLease, CleanupTask},
    retentions::longest_retention,
    scan::{AgeCursor, ExpiredBatch},
};
use crate::{
    db::{
        Decode as _, Dialect, StoreError, TxError,
        autocommit::{self, Plan},
        begin, read_committed,
    },
    store::outbox::{by_id::delete_by_id, debezium, log::oldest_unread},
};

/// Returns SQL for the effective retention and for half of it, as intervals. On PostgreSQL, the query must join `k`.
fn retention(dialect: Dialect) -> [String; 2] {
    match dialect {
        Dialect::Postgres => ["", " / 2"].map(|share| format!("k.retention{share}")),
        Dialect::MySql => {
            let micros = format!("GREATEST($1, {}) * 1000", longest_retention(dialect));
            ["", " DIV 2"].map(|share| format!("INTERVAL ({micros}{share}) MICROSECOND"))
        }
        Dialect::Sqlite => ["", " / 2"].map(|share| format!("(SELECT retention FROM k){share}")),
    }
}

/// Returns a `WITH` clause that defines the effective retention as `k.retention`. MySQL needs none.
fn retention_cte(dialect: Dialect) -> String {
    if dialect == Dialect::MySql {
        return String::new();
    }
    let retention = dialect.interval(&format!("{}($1, {})", dialect.greatest(), longest_retention(dialect)));
    format!("WITH k AS MATERIALIZED (SELECT {retention} AS retention)")
}

/// Returns the condition under which the expired event `e` may be deleted.
///
/// The event must not be pending. If it was published after more than half of the retention, the retention
/// must also have elapsed since its publication.
fn deletable_condition(dialect: Dialect) -> String {
    let now = dialect.now();
    // `OFFSET 0` keeps PostgreSQL from hashing the subquery's whole table for each batch.
    let (barrier, join) = if dialect == Dialect::Postgres { (" OFFSET 0", " CROSS JOIN k") } else { ("", "") };
    let [retention, half] = retention(dialect);
    format!(
        "(NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id{barrier})
          AND NOT EXISTS (SELECT 1 FROM outbox_published u{join} WHERE u.event_id = e.event_id
            AND u.published_at >= {now} - {retention} AND u.published_at > e.recorded_at + {half}{barrier}))"
    )
}

/// Returns whether an event is older than the retention, or Debezium publishes the log, whose connector a pass checks.
pub(crate) async fn needs_pass(task: &CleanupTask, retention_ms: i64) -> Result<bool, StoreError> {
    let dialect = Dialect::of(task.db())?;
    let sql = format!(
        "SELECT 1 FROM outbox_events {} WHERE recorded_at < {} ORDER BY recorded_at LIMIT 1",
        dialect.force_index("outbox_events_recorded"),
        dialect.cutoff("$1")
    );
    let has_expired = autocommit::query_one(task.db(), &dialect.statement(sql, [retention_ms.into()])).await?.is_some();
    Ok(has_expired || debezium::slot(task.db()).await?.is_some())
}

/// Reads up to `limit` expired events after `cursor`.
///
/// If Debezium publishes the outbox, only the events of transactions with an ID below `horizon` are deletable.
pub(crate) async fn scan(
    lease: &CleanupLease<'_>,
    retention_ms: i64,
    horizon: Option<i64>,
    cursor: &AgeCursor,
    limit: u32,
) -> Result<ExpiredBatch, StoreError> {
    let dialect = lease.dialect();
    let now = dialect.now();
    let cte = retention_cte(dialect);
    let mut deletable = deletable_condition(dialect);
    // Ending the scan there avoids a read of the feed for every page of a long backlog.
    let unread = oldest_unread(dialect);
    let [retention, _] = retention(dialect);
    let (age, is_expired) = match dialect {
        // The clock is volatile, so it only bounds the index scan from inside a subquery.
        Dialect::Postgres => {
            (", age(xmin) AS age", format!("recorded_at < (SELECT LEAST({now} - {retention}, {unread}) FROM k)"))
        }
        Dialect::MySql => ("", format!("recorded_at < {now} - {retention} AND recorded_at < {unread}")),
        Dialect::Sqlite => ("", format!("recorded_at < min({now} - {retention}, {unread})")),
    };
    let [after_time, after_id] = cursor.values(dialect);
    let mut values = vec![retention_ms.into(), after_time, after_id, i64::from(limit).into()];
    if dialect == Dialect::Postgres {
        // The age of a row is negative once its transaction ID has wrapped around.
        deletable.push_str(
            " AND ((SELECT debezium_slot IS NULL FROM outbox_meta)
                   OR $5::bigint IS NOT NULL AND e.age NOT BETWEEN 0 AND age($5::bigint::text::xid8::xid)) IS TRUE",
        );
        values.push(horizon.into());
    }
    let tiebreaker = if dialect == Dialect::Sqlite { "rowid" } else { "event_id" };
    let after = dialect.follows(["recorded_at", tiebreaker], ["$2", "$3"]);
    let index = dialect.force_index("outbox_events_recorded");
    let sql = format!(
        "{cte} SELECT e.event_id, e.recorded_at AS stored_at, e.tiebreaker, ({deletable}) AS deletable
         FROM (SELECT event_id, recorded_at, {tiebreaker} AS tiebreaker{age} FROM outbox_events {index}
               WHERE {is_expired} AND {after} ORDER BY recorded_at, {tiebreaker} LIMIT $4) e
         ORDER BY e.recorded_at, e.tiebreaker"
    );
    let statement = dialect.statement(sql, values);
    let rows = autocommit::query_all(Plan::Custom(lease.db()), || statement.clone()).await?;
    Ok(ExpiredBatch::decode(dialect, &rows, limit)?)
}

/// Atomically deletes the events in `ids` that are still deletable and returns their number.
///
/// Deletes no events if the lease has been lost.
pub(crate) async fn delete(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    match lease.dialect() {
        Dialect::Postgres => delete_postgres(lease, retention_ms, ids).await,
        Dialect::MySql | Dialect::Sqlite => check_and_delete(lease, retention_ms, ids).await,
    }
}

/// Returns the statement that records the deletion of `events`, a table with the alias `e`.
fn record_expiry(dialect: Dialect, events: &str) -> String {
    let greatest = dialect.greatest();
    format!(
        "INSERT INTO outbox_expired (event_type, expired_until)
         SELECT e.event_type, max(e.recorded_at) FROM {events} GROUP BY e.event_type
         {}, expired_until = {greatest}(outbox_expired.expired_until, {})",
        dialect.upsert("event_type", &["event_type"]),
        dialect.excluded("expired_until")
    )
}

async fn delete_postgres(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let dialect = Dialect::Postgres;
    let cte = retention_cte(dialect);
    let deletable = deletable_condition(dialect);
    let unread = oldest_unread(dialect);
    let sql = format!(
        "{cte},
         log AS (DELETE FROM outbox_events e USING unnest($2::uuid[]) AS candidate (event_id), k
           WHERE e.event_id = candidate.event_id AND e.recorded_at < clock_timestamp() - k.retention AND {deletable}
             AND e.recorded_at < {unread}
             AND EXISTS (SELECT 1 FROM outbox_cleanup_leases d WHERE d.task = $3 AND d.owner = $4 AND d.fence = $5)
           RETURNING e.event_id, e.event_type, e.recorded_at),
         expired AS ({}),
         repairs AS (DELETE FROM outbox_repairs r USING log WHERE r.event_id = log.event_id),
         published AS (DELETE FROM outbox_published u USING log WHERE u.event_id = log.event_id)
         SELECT count(*) AS deleted FROM log",
        record_expiry(dialect, "log e")
    );
    let [task, owner, fence] = lease.values();
    let statement = dialect.statement(sql, [retention_ms.into(), dialect.uuids(ids), task, owner, fence]);
    Ok(autocommit::fetch_optional::<u64>(Plan::Custom(lease.db()), &statement).await?.unwrap_or(0))
}

/// Checks and deletes in separate statements. This is safe because a published event never becomes pending again.
async fn check_and_delete(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let db = lease.db();
    let dialect = lease.dialect();
    let now = dialect.now();
    let cte = retention_cte(dialect);
    let deletable = deletable_condition(dialect);
    let [retention, _] = retention(dialect);
    let events = |list: &str| {
        format!("{} j {} outbox_events e ON e.event_id = j.event_id", dialect.uuid_table(list), dialect.ordered_join())
    };
    let tx = begin(db, read_committed(db)).await?;
    let mut deleted = 0;
    if lease.lock(&tx).await? {
        let sql = format!(
            "{cte} SELECT e.event_id FROM {}
             WHERE e.recorded_at < {now} - {retention} AND e.recorded_at < {} AND {deletable}",
            events("$2"),
            oldest_unread(dialect)
        );
        let statement = dialect.statement(sql, [retention_ms.into(), dialect.uuids(ids)]);
        let confirmed = tx.query_all_raw(statement).await?.decode::<Uuid>()?;
        if !confirmed.is_empty() {
            let sql = record_expiry(dialect, &events("$1"));
            tx.execute_raw(dialect.statement(sql, [dialect.uuids(&confirmed)])).await?;
            deleted = tx.execute_raw(delete_by_id(dialect, "outbox_events", &confirmed, "true")).await?.rows_affected();
        }
        // Use all candidates here, to also remove rows whose event had already been deleted.
        let is_orphaned = "NOT EXISTS (SELECT 1 FROM outbox_events e WHERE e.event_id = t.event_id)";
        for table in ["outbox_repairs", "outbox_published"] {
            tx.execute_raw(delete_by_id(dialect, table, ids, is_orphaned)).await?;
        }
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(deleted)
}
