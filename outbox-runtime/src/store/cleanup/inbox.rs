//! Deletes a consumer's expired inbox rows, together with their recorded effects and failed attempts.
//!
//! In every statement `$1` is the consumer, which also names the cleanup task, and `$2` the retention in milliseconds.

use std::collections::HashSet;

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{ConnectionTrait as _, Value};
use uuid::Uuid;

use super::{
    lease::{CleanupLease, CleanupTask},
    scan::{AgeCursor, ExpiredBatch},
};
use crate::{
    db::{Decode as _, Dialect, Row as _, StoreError, TxError, autocommit, begin, dialect::mysql, read_committed},
    store::inbox::{
        GIVEN_UP,
        record::Record,
        registry::{Entry, Registry},
    },
};

/// Does not lock the row, which a waiting deletion would keep from the consumer's instances and from a rebuild.
const HAS_LEASE: &str =
    "EXISTS (SELECT 1 FROM outbox_consumer_registry d WHERE d.consumer_name = $1 AND d.owner = $4 AND d.fence = $5)";

/// The tables whose rows are deleted with their event's inbox row.
const DEPENDENT_TABLES: [&str; 2] = ["outbox_consumer_effects", "outbox_consumer_attempts"];

const NOT_PARKED: &str =
    "NOT EXISTS (SELECT 1 FROM outbox_consumer_parked q WHERE q.consumer_name = $1 AND q.event_id = e.event_id)";

/// The report of an erasure depends on its inbox row, and a handler that is added later must be able to run it.
const NOT_ERASURE: &str =
    "(SELECT 1 FROM outbox_consumer_erasures x WHERE x.consumer_name = $1 AND x.event_id = e.event_id) IS NULL";

/// How far a producer's clock may be ahead, so that an event appears to be newer than its inbox row.
const CLOCK_MARGIN_MS: i64 = 60_000;

/// Returns whether a row has expired, apart from those that are always kept.
pub(crate) async fn has_expired(task: &CleanupTask, retention_ms: i64) -> Result<bool, StoreError> {
    let dialect = Dialect::of(task.db())?;
    let sql = format!(
        "SELECT 1 FROM outbox_consumer_processed e {}
         WHERE consumer_name = $1 AND processed_at < {} AND {NOT_ERASURE} ORDER BY processed_at LIMIT 1",
        dialect.force_index("outbox_consumer_processed_age"),
        dialect.cutoff("$2")
    );
    let statement = dialect.statement(sql, [task.name().into(), retention_ms.into()]);
    Ok(autocommit::query_one(task.db(), &statement).await?.is_some())
}

/// Reads up to `limit` expired rows after `cursor`, and records their expiry in the registry. Unhandled events stay
/// while their type has a handler.
pub(crate) async fn scan(
    lease: &CleanupLease<'_>,
    retention_ms: i64,
    cursor: &AgeCursor,
    limit: u32,
) -> Result<ExpiredBatch, StoreError> {
    let dialect = lease.dialect();
    let cutoff = dialect.ago("$2");
    let tiebreaker = if dialect == Dialect::Sqlite { "rowid" } else { "event_id" };
    let columns = "event_id, unhandled_type, processed_at";
    let index = dialect.force_index("outbox_consumer_processed_age");
    let after = dialect.follows(["processed_at", tiebreaker], ["$3", "$4"]);
    let rows =
        format!("FROM outbox_consumer_processed {index} WHERE consumer_name = $1 AND {after} AND processed_at <");
    let oldest = if dialect == Dialect::Postgres {
        // The clock is volatile, so it only bounds the index scan from inside a subquery. The index does not order
        // the events of a batch, which share a time, so the scan reads the last batch completely.
        let order = "ORDER BY processed_at FETCH FIRST ($5) ROWS WITH TIES";
        format!("FROM (SELECT {columns} {rows} (SELECT {cutoff}) {order}) oldest")
    } else {
        format!("{rows} {cutoff}")
    };
    let sql = format!(
        "SELECT e.event_id, e.unhandled_type, e.processed_at AS stored_at, e.tiebreaker,
           ({NOT_PARKED} AND {NOT_ERASURE}) AS deletable
         FROM (SELECT {columns}, {tiebreaker} AS tiebreaker {oldest} ORDER BY processed_at, {tiebreaker} LIMIT $5) e
         ORDER BY e.processed_at, e.tiebreaker"
    );
    let [after_time, after_id] = cursor.values(dialect);
    let values: [Value; 5] =
        [lease.task.name().into(), retention_ms.into(), after_time, after_id, i64::from(limit).into()];
    let statement = dialect.statement(sql, values);
    let rows = autocommit::query_all(lease.db(), || statement.clone()).await?;
    let mut batch = ExpiredBatch::decode(dialect, &rows, limit)?;
    let mut unhandled = Vec::new();
    for row in &rows {
        if let Some(event_type) = row.get::<Option<String>>("unhandled_type")?
            && event_type != GIVEN_UP
            && row.get::<bool>("deletable")?
        {
            unhandled.push((row.get::<Uuid>("event_id")?, event_type, AgeCursor::decode(dialect, row)?));
        }
    }
    if !unhandled.is_empty() {
        let kept = expire_unhandled(lease, &unhandled).await?;
        batch.deletable.retain(|id| !kept.contains(id));
    }
    if let Some(last) = rows.last().filter(|_| !batch.deletable.is_empty()) {
        let processed_at = AgeCursor::decode(dialect, last)?.timestamp;
        record_expiry(lease, retention_ms, processed_at).await?;
    }
    Ok(batch)
}

/// Counts the `unhandled` events that still lack a handler in the consumer's record, and returns the IDs of the others.
///
/// A release adds its handlers under the same lock, so a verification finds either the row or the count.
async fn expire_unhandled(
    lease: &CleanupLease<'_>,
    unhandled: &[(Uuid, String, AgeCursor)],
) -> Result<HashSet<Uuid>, StoreError> {
    let registry = Registry::of(lease.db(), lease.task.name())?;
    let mut record = registry.load(lease.db()).await?.record;
    if unhandled.iter().any(|(_, event_type, _)| !record.coverage.handles(event_type)) {
        let count = |entry: &mut Entry| {
            for (_, event_type, row) in unhandled {
                let Record { verification, coverage, .. } = &mut entry.record;
                verification.expire_unhandled(coverage, event_type, row.timestamp, (row.event_id, row.rowid));
            }
        };
        record = registry.update(lease.db(), &count).await?.record;
    }
    Ok(unhandled.iter().filter(|(_, event_type, _)| record.coverage.handles(event_type)).map(|(id, ..)| *id).collect())
}

/// Deletes the rows in `ids` that are still deletable and returns their number.
///
/// Deletes nothing if the lease has been lost.
pub(crate) async fn delete(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let db = lease.db();
    let dialect = lease.dialect();
    if dialect == Dialect::MySql {
        return delete_mysql(lease, retention_ms, ids).await;
    }
    let cutoff = dialect.ago("$2");
    let is_candidate = dialect.in_list("e.event_id", "$3");
    // `COALESCE` makes the age index inapplicable, so that the rows are found by their IDs.
    let deletable = format!(
        "e.consumer_name = $1 AND {is_candidate} AND COALESCE(e.processed_at < {cutoff}, false) AND {NOT_PARKED}
         AND {HAS_LEASE}"
    );
    let [consumer, owner, fence] = lease.values();
    let values: [Value; 5] = [consumer, retention_ms.into(), dialect.uuids(ids), owner, fence];
    // After a crash between the statements, these rows could not be found without their inbox row.
    for table in DEPENDENT_TABLES {
        let sql = format!(
            "DELETE FROM {table}
             WHERE consumer_name = $1
             AND event_id IN (SELECT e.event_id FROM outbox_consumer_processed e WHERE {deletable})"
        );
        autocommit::execute(db, &dialect.statement(sql, values.clone())).await?;
    }
    let sql = format!("DELETE FROM outbox_consumer_processed AS e WHERE {deletable}");
    autocommit::execute(db, &dialect.statement(sql, values)).await
}

/// Records how far the inbox is about to become incomplete, so that a missing row is not mistaken for a new event.
///
/// The time is that of the `last` row instead of the retention's cutoff, so it excludes the events that occurred while
/// the consumer was stopped.
async fn record_expiry(lease: &CleanupLease<'_>, retention_ms: i64, last: DateTime<Utc>) -> Result<(), StoreError> {
    let dialect = lease.dialect();
    let margin = TimeDelta::milliseconds((retention_ms / 2).clamp(1, CLOCK_MARGIN_MS));
    let sql = "UPDATE outbox_consumer_registry SET expired_before = $2
               WHERE consumer_name = $1 AND (expired_before IS NULL OR expired_before < $2)";
    let values: [Value; 2] = [lease.task.name().into(), dialect.timestamp(last + margin)];
    autocommit::execute(lease.db(), &dialect.statement(sql, values)).await.map(drop)
}

async fn delete_mysql(lease: &CleanupLease<'_>, retention_ms: i64, ids: &[Uuid]) -> Result<u64, StoreError> {
    let db = lease.db();
    let dialect = Dialect::MySql;
    let cutoff = dialect.ago("$2");
    let keys = mysql::uuid_table("$3");
    let statement = |sql: String, ids: &[Uuid]| {
        let [consumer, owner, fence] = lease.values();
        dialect.statement(sql, [consumer, retention_ms.into(), dialect.uuids(ids), owner, fence])
    };
    let tx = begin(db, read_committed(db)).await?;
    let mut deleted = 0;
    let sql = format!(
        "SELECT e.event_id FROM {keys} j
         STRAIGHT_JOIN outbox_consumer_processed e ON e.consumer_name = $1 AND e.event_id = j.event_id
         WHERE e.processed_at < {cutoff} AND {NOT_PARKED} AND {HAS_LEASE}"
    );
    let confirmed = tx.query_all_raw(statement(sql, ids)).await?.decode::<Uuid>()?;
    if !confirmed.is_empty() {
        let delete_from = |table: &str, filter: &str| {
            let sql = format!(
                "DELETE e FROM {keys} j STRAIGHT_JOIN {table} e FORCE INDEX (PRIMARY)
                   ON e.consumer_name = $1 AND e.event_id = j.event_id {filter}"
            );
            statement(sql, &confirmed)
        };
        for table in DEPENDENT_TABLES {
            tx.execute_raw(delete_from(table, "")).await?;
        }
        // Check the age again: a rebuild may have replaced the row since the read.
        let is_expired = format!("WHERE e.processed_at < {cutoff}");
        deleted = tx.execute_raw(delete_from("outbox_consumer_processed", &is_expired)).await?.rows_affected();
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(deleted)
}
