//! Deletes published events from the log, together with their repair and publication records.
//!
//! The effective retention is `$1` milliseconds or the longest retention of a live relay, whichever is greater. Each
//! statement computes it again, so a relay that starts during a pass is taken into account.

use sea_orm::{
    ConnectionTrait as _, ExprTrait as _, TransactionOptions, Value,
    sea_query::{Expr, Query},
};
use uuid::Uuid;

use super::{
    lease::CleanupLease,
    scan::{Cursor, ExpiredBatch, event_ids},
};
use crate::{
    db::{
        Dialect, StoreError, TxError,
        autocommit::{self, Plan},
        begin,
        dialect::mysql,
        read_committed,
    },
    fault::{Mutation, is_mutated},
};

/// Tables whose rows are deleted with their event.
const DEPENDENT_TABLES: [&str; 2] = ["outbox_repairs", "outbox_published"];

/// The effective retention in microseconds.
const MYSQL_RETENTION: &str = "(SELECT GREATEST($1, COALESCE(max(r.retention_ms), 0)) * 1000
    FROM outbox_relays r WHERE r.heartbeat_until > UTC_TIMESTAMP(6))";

/// Returns a `WITH` clause that defines the effective retention as `k.retention`. MySQL uses [`MYSQL_RETENTION`].
fn retention_cte(dialect: Dialect) -> String {
    let longest = format!("(SELECT max(retention_ms) FROM outbox_relays WHERE heartbeat_until > {})", dialect.now());
    let retention = match dialect {
        Dialect::Postgres => dialect.interval(&format!("GREATEST($1, {longest})")),
        Dialect::MySql => return String::new(),
        Dialect::Sqlite => dialect.interval(&format!("max($1, COALESCE({longest}, 0))")),
    };
    format!("WITH k AS MATERIALIZED (SELECT {retention} AS retention)")
}

/// Returns the condition under which the expired event `e` may be deleted.
///
/// The event must not be pending or precede the start of a live replay. If it was published after more than half of
/// the retention, the retention must also have elapsed since its publication. No subscription may be backfilling.
fn deletable_condition(dialect: Dialect) -> String {
    let now = dialect.now();
    // `OFFSET 0` keeps PostgreSQL from hashing the subquery's whole table for each batch.
    let barrier = if dialect == Dialect::Postgres { " OFFSET 0" } else { "" };
    let late_publication = match dialect {
        Dialect::Postgres => format!(
            "SELECT 1 FROM outbox_published u CROSS JOIN k WHERE u.event_id = e.event_id
               AND u.published_at >= {now} - k.retention
               AND u.published_at > e.recorded_at + k.retention / 2"
        ),
        Dialect::MySql => format!(
            "SELECT 1 FROM outbox_published u WHERE u.event_id = e.event_id
               AND u.published_at >= {now} - INTERVAL ({MYSQL_RETENTION}) MICROSECOND
               AND u.published_at > e.recorded_at + INTERVAL ({MYSQL_RETENTION} DIV 2) MICROSECOND"
        ),
        Dialect::Sqlite => format!(
            "SELECT 1 FROM outbox_published u WHERE u.event_id = e.event_id
               AND u.published_at >= {now} - (SELECT retention FROM k)
               AND u.published_at > e.recorded_at + (SELECT retention FROM k) / 2"
        ),
    };
    format!(
        "(NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id{barrier})
          AND NOT EXISTS ({late_publication}{barrier})
          AND NOT EXISTS (SELECT 1 FROM outbox_subscriptions b WHERE b.state <> 'live')
          AND NOT EXISTS (SELECT 1 FROM outbox_replays x
            WHERE x.state = 'running' AND e.recorded_at <= x.bound AND x.heartbeat_until > {now}))"
    )
}

/// Reads up to `limit` expired events after `cursor`.
///
/// If Debezium publishes the outbox, only the events of transactions with an ID below `horizon` are deletable.
pub(crate) async fn scan(
    lease: &CleanupLease<'_>,
    retention_ms: i64,
    horizon: Option<i64>,
    cursor: &Cursor,
    limit: u32,
) -> Result<ExpiredBatch, StoreError> {
    let dialect = lease.dialect();
    let (now, cte, mut deletable) = (dialect.now(), retention_cte(dialect), deletable_condition(dialect));
    let expired = match dialect {
        // The clock is volatile, so it only bounds the index scan from inside a subquery.
        Dialect::Postgres => format!(
            "SELECT event_id, recorded_at, age(xmin) AS age FROM outbox_events
             WHERE recorded_at < (SELECT {now} - retention FROM k) AND (recorded_at, event_id) > ($2, $3)
             ORDER BY recorded_at, event_id LIMIT $4"
        ),
        Dialect::MySql => format!(
            "SELECT event_id, recorded_at FROM outbox_events FORCE INDEX (outbox_events_recorded)
             WHERE recorded_at < {now} - INTERVAL ({MYSQL_RETENTION}) MICROSECOND
               AND (recorded_at > $2 OR (recorded_at = $2 AND event_id > $3))
             ORDER BY recorded_at, event_id LIMIT $4"
        ),
        Dialect::Sqlite => format!(
            "SELECT event_id, recorded_at, rowid AS row_id FROM outbox_events
             WHERE recorded_at < {now} - (SELECT retention FROM k) AND (recorded_at, rowid) > ($2, $3)
             ORDER BY recorded_at, rowid LIMIT $4"
        ),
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
    let tiebreaker = if dialect == Dialect::Sqlite { "e.row_id" } else { "e.event_id" };
    let sql = format!(
        "{cte} SELECT e.event_id, e.recorded_at AS stored_at, {tiebreaker} AS tiebreaker, ({deletable}) AS deletable
         FROM ({expired}) e ORDER BY e.recorded_at, {tiebreaker}"
    );
    let statement = dialect.statement(sql, values);
    let rows = autocommit::query_all(Plan::Custom(lease.db()), || statement.clone()).await?;
    Ok(ExpiredBatch::decode(dialect, &rows, limit)?)
}

/// Atomically deletes the events in `ids` that are still deletable and returns their number.
///
/// Deletes no events if the lease has been lost.
pub(crate) async fn delete(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let (db, dialect) = (lease.db(), lease.dialect());
    if is_mutated(Mutation::CleanupByAge) {
        let ids = ids.iter().map(|id| dialect.uuid(*id));
        db.execute(Query::delete().from_table("outbox_pending").and_where(Expr::col("event_id").is_in(ids))).await?;
    }
    match dialect {
        Dialect::Postgres => delete_postgres(lease, retention_ms, ids).await,
        Dialect::MySql => delete_mysql(lease, retention_ms, ids).await,
        Dialect::Sqlite => delete_sqlite(lease, retention_ms, ids).await,
    }
}

async fn delete_postgres(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let dialect = Dialect::Postgres;
    let (cte, deletable) = (retention_cte(dialect), deletable_condition(dialect));
    let sql = format!(
        "{cte},
         log AS (DELETE FROM outbox_events e USING unnest($2::uuid[]) AS candidate (event_id), k
           WHERE e.event_id = candidate.event_id AND e.recorded_at < clock_timestamp() - k.retention AND {deletable}
             AND EXISTS (SELECT 1 FROM outbox_cleanup_leases d WHERE d.task = $3 AND d.owner = $4 AND d.fence = $5)
           RETURNING e.event_id),
         repairs AS (DELETE FROM outbox_repairs r USING log WHERE r.event_id = log.event_id),
         published AS (DELETE FROM outbox_published u USING log WHERE u.event_id = log.event_id)
         SELECT count(*) AS deleted FROM log"
    );
    let [task, owner, fence] = lease.values();
    let statement = dialect.statement(sql, [retention_ms.into(), dialect.uuids(ids), task, owner, fence]);
    let row = autocommit::query_one(Plan::Custom(lease.db()), &statement).await?;
    let deleted: i64 = row.map_or(Ok(0), |row| row.try_get("", "deleted"))?;
    Ok(u64::try_from(deleted).unwrap_or(0))
}

/// Checks and deletes in separate statements. This is safe because a published event never becomes pending again.
async fn delete_mysql(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let (db, dialect) = (lease.db(), Dialect::MySql);
    let delete_by_key = |table: &str| {
        let keys = mysql::uuid_table("$1");
        format!("DELETE e FROM {keys} j STRAIGHT_JOIN {table} e FORCE INDEX (PRIMARY) ON e.event_id = j.event_id")
    };
    let tx = begin(db, read_committed(db)).await?;
    let mut deleted = 0;
    if lease.lock(&tx).await? {
        let (candidates, deletable) = (mysql::uuid_table("$2"), deletable_condition(dialect));
        let sql = format!(
            "SELECT e.event_id FROM {candidates} j STRAIGHT_JOIN outbox_events e ON e.event_id = j.event_id
             WHERE e.recorded_at < UTC_TIMESTAMP(6) - INTERVAL ({MYSQL_RETENTION}) MICROSECOND AND {deletable}"
        );
        let list = dialect.uuids(ids);
        let statement = dialect.statement(sql, [retention_ms.into(), list.clone()]);
        let confirmed = event_ids(dialect, &tx.query_all_raw(statement).await?)?;
        if !confirmed.is_empty() {
            let statement = dialect.statement(delete_by_key("outbox_events"), [dialect.uuids(&confirmed)]);
            deleted = tx.execute_raw(statement).await?.rows_affected();
        }
        // Use all candidates here, to also remove rows whose event had already been deleted.
        for table in DEPENDENT_TABLES {
            let sql = format!(
                "{} WHERE NOT EXISTS (SELECT 1 FROM outbox_events l WHERE l.event_id = e.event_id)",
                delete_by_key(table)
            );
            tx.execute_raw(dialect.statement(sql, [list.clone()])).await?;
        }
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(deleted)
}

async fn delete_sqlite(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let dialect = Dialect::Sqlite;
    let (now, cte, deletable) = (dialect.now(), retention_cte(dialect), deletable_condition(dialect));
    let sql = format!(
        "{cte} DELETE FROM outbox_events AS e WHERE e.event_id IN (SELECT value FROM json_each($2))
           AND e.recorded_at < {now} - (SELECT retention FROM k) AND {deletable}
           AND EXISTS (SELECT 1 FROM outbox_cleanup_leases d WHERE d.task = $3 AND d.owner = $4 AND d.fence = $5)"
    );
    let list = dialect.uuids(ids);
    let [task, owner, fence] = lease.values();
    let values: [Value; 5] = [retention_ms.into(), list.clone(), task, owner, fence];
    let tx = begin(lease.db(), TransactionOptions::default()).await?;
    let deleted = tx.execute_raw(dialect.statement(sql, values)).await?.rows_affected();
    for table in DEPENDENT_TABLES {
        let sql = format!(
            "DELETE FROM {table} AS t WHERE t.event_id IN (SELECT value FROM json_each($1))
               AND NOT EXISTS (SELECT 1 FROM outbox_events e WHERE e.event_id = t.event_id)"
        );
        tx.execute_raw(dialect.statement(sql, [list.clone()])).await?;
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(deleted)
}
