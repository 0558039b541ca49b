//! Cleanup on `SQLite`. An index ends with the row's own number, so that number is the tie.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, QueryResult, TransactionOptions, Value};
use uuid::Uuid;

use super::{statement, uuids};
use crate::{
    db::{StoreError, TxError, begin},
    store::{
        cleanup::lease::{LOG, Term},
        dialect::cleanup::{CleanupTexts, Cursor, DutyTexts},
    },
};

macro_rules! duty {
    ($table:literal, $($live:expr),*) => {
        DutyTexts {
            ensure: concat!("INSERT INTO ", $table, " (duty) VALUES (?1) ON CONFLICT DO NOTHING"),
            look: concat!(
                "SELECT fence, (next_due - ",
                now!(),
                " + 999) / 1000 AS due_in, (until - ",
                now!(),
                " + 999) / 1000 AS held_for, ",
                $($live,)*
                " FROM ",
                $table,
                " WHERE duty = ?1"
            ),
            claim: concat!(
                "UPDATE ",
                $table,
                " SET owner = ?2, until = ",
                now!(),
                " + ?3 * 1000, fence = fence + 1 WHERE duty = ?1 AND fence = ?4 AND (until IS NULL OR until < ",
                now!(),
                ")"
            ),
            renew: concat!(
                "UPDATE ",
                $table,
                " SET until = ",
                now!(),
                " + ?4 * 1000 WHERE duty = ?1 AND owner = ?2 AND fence = ?3"
            ),
            finish: concat!(
                "UPDATE ",
                $table,
                " SET owner = NULL, until = NULL, next_due = ",
                now!(),
                " + ?4 * 1000 WHERE duty = ?1 AND owner = ?2 AND fence = ?3"
            ),
        }
    };
}

/// In microseconds, how long the log is kept: ?1, or longer if a live relay says so.
macro_rules! keeps {
    () => {
        concat!(
            "WITH k AS MATERIALIZED (SELECT max(?1, COALESCE((SELECT max(retention_ms) FROM outbox_relays \
               WHERE heartbeat_until > ",
            now!(),
            "), 0)) * 1000 AS keeps)"
        )
    };
}

/// Whether a replay that still lives may want the event: whatever was recorded before it began.
macro_rules! is_replayed {
    () => {
        concat!(
            "EXISTS (SELECT 1 FROM outbox_replays x WHERE x.state = 'running' AND e.recorded_at <= x.bound \
               AND x.heartbeat_until > ",
            now!(),
            ")"
        )
    };
}

/// Whether the event `e`, old enough by its row, may go: it is published, and not late and just now.
macro_rules! goes {
    () => {
        concat!(
            "(NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id) \
              AND NOT EXISTS (SELECT 1 FROM outbox_published u WHERE u.event_id = e.event_id AND u.published_at >= ",
            now!(),
            " - (SELECT keeps FROM k) AND u.published_at > e.recorded_at + (SELECT keeps FROM k) / 2) AND NOT ",
            is_replayed!(),
            ")"
        )
    };
}

pub(in crate::store::dialect) const TEXTS: CleanupTexts = CleanupTexts {
    up: include_str!("cleanup_up.sql"),
    down: include_str!("cleanup_down.sql"),
    inbox_up: include_str!("inbox_cleanup_up.sql"),
    inbox_down: include_str!("inbox_cleanup_down.sql"),
    log_duty: duty!(
        "outbox_cleanup_leases",
        "(SELECT count(*) FROM outbox_relays WHERE heartbeat_until > ",
        now!(),
        ") AS live, (SELECT max(retention_ms) FROM outbox_relays WHERE heartbeat_until > ",
        now!(),
        ") AS retention_ms"
    ),
    inbox_duty: duty!("consumer_cleanup_leases", "8 AS live, NULL AS retention_ms"),
    // The limit stands inside, so that rows that must stay are passed over once.
    log_window: concat!(
        keeps!(),
        " SELECT e.event_id, e.recorded_at AS at, e.tie, ",
        goes!(),
        " AS goes FROM (SELECT event_id, recorded_at, rowid AS tie FROM outbox_events WHERE recorded_at < ",
        now!(),
        " - (SELECT keeps FROM k) AND (recorded_at, rowid) > (?2, ?3) ORDER BY recorded_at, rowid LIMIT ?4) e \
         ORDER BY e.recorded_at, e.tie"
    ),
    log_rows: "SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version, \
          e.payload, e.headers, e.occurred_at, e.recorded_at, u.published_at, u.event_id IS NOT NULL AS was_noted, \
          r.kind, r.payload AS repair_payload, r.schema_version AS repair_version, r.who, r.why, r.at AS repaired_at \
        FROM outbox_events e LEFT JOIN outbox_published u ON u.event_id = e.event_id \
        LEFT JOIN outbox_repairs r ON r.event_id = e.event_id \
        WHERE e.event_id IN (SELECT value FROM json_each(?1)) ORDER BY e.recorded_at, e.rowid",
    inbox_window: concat!(
        "SELECT e.event_id, e.processed_at AS at, e.tie, NOT EXISTS (SELECT 1 FROM consumer_parked q \
          WHERE q.consumer_name = ?1 AND q.event_id = e.event_id) AS goes \
        FROM (SELECT event_id, processed_at, rowid AS tie FROM processed_events WHERE consumer_name = ?1 \
          AND processed_at < ",
        now!(),
        " - ?2 * 1000 AND (processed_at, rowid) > (?3, ?4) ORDER BY processed_at, rowid LIMIT ?5) e \
        ORDER BY e.processed_at, e.tie"
    ),
    inbox_delete: concat!(
        "DELETE FROM processed_events AS e WHERE e.consumer_name = ?1 \
          AND e.event_id IN (SELECT value FROM json_each(?3)) AND e.processed_at < ",
        now!(),
        " - ?2 * 1000 \
          AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = ?1 AND q.event_id = e.event_id) \
          AND EXISTS (SELECT 1 FROM consumer_cleanup_leases d WHERE d.duty = ?1 AND d.owner = ?4 AND d.fence = ?5)"
    ),
};

const DELETE: &str = concat!(
    keeps!(),
    " DELETE FROM outbox_events AS e WHERE e.event_id IN (SELECT value FROM json_each(?2)) AND e.recorded_at < ",
    now!(),
    " - (SELECT keeps FROM k) AND ",
    goes!(),
    " AND EXISTS (SELECT 1 FROM outbox_cleanup_leases d WHERE d.duty = ?3 AND d.owner = ?4 AND d.fence = ?5)"
);

/// Of these events only, and only of those whose row is gone.
const DELETE_REPAIRS: &str = "DELETE FROM outbox_repairs AS r WHERE r.event_id IN (SELECT value FROM json_each(?1)) \
    AND NOT EXISTS (SELECT 1 FROM outbox_events e WHERE e.event_id = r.event_id)";
const DELETE_PUBLISHED: &str = "DELETE FROM outbox_published AS u WHERE u.event_id IN (SELECT value FROM json_each(?1)) \
    AND NOT EXISTS (SELECT 1 FROM outbox_events e WHERE e.event_id = u.event_id)";

pub(in crate::store::dialect) async fn delete_log(
    db: &DatabaseConnection,
    retention_ms: i64,
    ids: &[Uuid],
    term: &Term,
) -> Result<u64, StoreError> {
    let list = uuids(ids);
    let tx = begin(db, TransactionOptions::default()).await?;
    let values: [Value; 5] = [retention_ms.into(), list.clone(), LOG.into(), (&term.owner).into(), term.fence.into()];
    let gone = tx.execute_raw(statement(DELETE, values)).await?.rows_affected();
    tx.execute_raw(statement(DELETE_REPAIRS, [list.clone()])).await?;
    tx.execute_raw(statement(DELETE_PUBLISHED, [list])).await?;
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(gone)
}

pub(in crate::store::dialect) fn first_cursor() -> Cursor {
    Cursor { at: 0_i64.into(), tie: 0_i64.into() }
}

pub(in crate::store::dialect) fn cursor(row: &QueryResult) -> Result<Cursor, DbErr> {
    Ok(Cursor { at: row.try_get::<i64>("", "at")?.into(), tie: row.try_get::<i64>("", "tie")?.into() })
}
