//! Cleanup on `PostgreSQL`.

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, DbBackend, DbErr, QueryResult, Statement, Value};
use uuid::Uuid;

use crate::{
    db::{StoreError, autocommit},
    store::{
        cleanup::lease::{LOG, Term},
        dialect::cleanup::{CleanupTexts, Cursor, DutyTexts},
    },
};

macro_rules! duty {
    ($table:literal, $live:literal) => {
        DutyTexts {
            ensure: concat!("INSERT INTO ", $table, " (duty) VALUES ($1) ON CONFLICT DO NOTHING"),
            look: concat!(
                "SELECT fence, \
                   CAST(CEIL(EXTRACT(EPOCH FROM next_due - clock_timestamp()) * 1000) AS bigint) AS due_in, \
                   CAST(CEIL(EXTRACT(EPOCH FROM until - clock_timestamp()) * 1000) AS bigint) AS held_for, ",
                $live,
                " FROM ",
                $table,
                " WHERE duty = $1"
            ),
            claim: concat!(
                "UPDATE ",
                $table,
                " SET owner = $2, until = clock_timestamp() + $3 * interval '1 millisecond', fence = fence + 1 \
                 WHERE duty = $1 AND fence = $4 AND (until IS NULL OR until < clock_timestamp())"
            ),
            renew: concat!(
                "UPDATE ",
                $table,
                " SET until = clock_timestamp() + $4 * interval '1 millisecond' \
                 WHERE duty = $1 AND owner = $2 AND fence = $3"
            ),
            finish: concat!(
                "UPDATE ",
                $table,
                " SET owner = NULL, until = NULL, next_due = clock_timestamp() + $4 * interval '1 millisecond' \
                 WHERE duty = $1 AND owner = $2 AND fence = $3"
            ),
        }
    };
}

/// How long the log is kept: $1, or longer if a live relay says so.
macro_rules! keeps {
    () => {
        "WITH k AS MATERIALIZED (SELECT GREATEST($1, (SELECT max(retention_ms) FROM outbox_relays \
           WHERE heartbeat_until > clock_timestamp())) * interval '1 millisecond' AS keeps)"
    };
}

/// Whether a replay that still lives may want the event: whatever was recorded before it began.
macro_rules! is_replayed {
    () => {
        "EXISTS (SELECT 1 FROM outbox_replays x WHERE x.state = 'running' AND e.recorded_at <= x.bound \
           AND x.heartbeat_until > clock_timestamp())"
    };
}

/// Whether the event `e`, old enough by its row, may go: it is published, and not late and just now. OFFSET keeps the
/// planner from reading a whole table into a hash for each batch.
macro_rules! goes {
    () => {
        concat!(
            "(NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id OFFSET 0) \
              AND NOT EXISTS (SELECT 1 FROM outbox_published u CROSS JOIN k WHERE u.event_id = e.event_id \
                AND u.published_at >= clock_timestamp() - k.keeps AND u.published_at > e.recorded_at + k.keeps / 2 OFFSET 0) \
              AND NOT ",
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
        "(SELECT count(*) FROM outbox_relays WHERE heartbeat_until > clock_timestamp()) AS live, \
         (SELECT max(retention_ms) FROM outbox_relays WHERE heartbeat_until > clock_timestamp()) AS retention_ms"
    ),
    inbox_duty: duty!("consumer_cleanup_leases", "CAST(8 AS bigint) AS live, CAST(NULL AS bigint) AS retention_ms"),
    // The limit stands inside, so that rows that must stay are passed over once.
    log_window: concat!(
        keeps!(),
        " SELECT e.event_id, e.recorded_at AS at, e.event_id AS tie, ",
        goes!(),
        " AS goes FROM (SELECT event_id, recorded_at FROM outbox_events \
           WHERE recorded_at < (SELECT clock_timestamp() - keeps FROM k) AND (recorded_at, event_id) > ($2, $3) \
           ORDER BY recorded_at, event_id LIMIT $4) e ORDER BY e.recorded_at, e.event_id"
    ),
    log_rows: "SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version, \
          e.payload, e.headers, e.occurred_at, e.recorded_at, u.published_at, u.event_id IS NOT NULL AS was_noted, \
          r.kind, r.payload AS repair_payload, r.schema_version AS repair_version, r.who, r.why, r.at AS repaired_at \
        FROM outbox_events e LEFT JOIN outbox_published u ON u.event_id = e.event_id \
        LEFT JOIN outbox_repairs r ON r.event_id = e.event_id \
        WHERE e.event_id = ANY ($1) ORDER BY e.recorded_at, e.event_id",
    inbox_window: "SELECT e.event_id, e.processed_at AS at, e.event_id AS tie, NOT EXISTS (SELECT 1 FROM consumer_parked q \
          WHERE q.consumer_name = $1 AND q.event_id = e.event_id) AS goes \
        FROM (SELECT event_id, processed_at FROM processed_events WHERE consumer_name = $1 \
          AND processed_at < (SELECT clock_timestamp() - $2 * interval '1 millisecond') \
          AND (processed_at, event_id) > ($3, $4) ORDER BY processed_at, event_id LIMIT $5) e \
        ORDER BY e.processed_at, e.event_id",
    inbox_delete: "DELETE FROM processed_events e WHERE e.consumer_name = $1 AND e.event_id = ANY ($3) \
          AND e.processed_at < clock_timestamp() - $2 * interval '1 millisecond' \
          AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = $1 AND q.event_id = e.event_id) \
          AND EXISTS (SELECT 1 FROM consumer_cleanup_leases d WHERE d.duty = $1 AND d.owner = $4 AND d.fence = $5)",
};

const DELETE: &str = concat!(
    keeps!(),
    ", log AS (DELETE FROM outbox_events e USING unnest($2::uuid[]) AS old (event_id), k \
        WHERE e.event_id = old.event_id AND e.recorded_at < clock_timestamp() - k.keeps AND ",
    goes!(),
    " AND EXISTS (SELECT 1 FROM outbox_cleanup_leases d WHERE d.duty = $3 AND d.owner = $4 AND d.fence = $5) \
        RETURNING e.event_id), \
      repairs AS (DELETE FROM outbox_repairs r USING log WHERE r.event_id = log.event_id), \
      published AS (DELETE FROM outbox_published u USING log WHERE u.event_id = log.event_id) \
    SELECT count(*) AS gone FROM log"
);

pub(in crate::store::dialect) async fn delete_log(
    db: &DatabaseConnection,
    retention_ms: i64,
    ids: &[Uuid],
    term: &Term,
) -> Result<u64, StoreError> {
    let values: [Value; 5] =
        [retention_ms.into(), Value::from(ids.to_vec()), LOG.into(), (&term.owner).into(), term.fence.into()];
    let row = autocommit::query_one(db, &Statement::from_sql_and_values(DbBackend::Postgres, DELETE, values)).await?;
    let gone: i64 = row.map_or(Ok(0), |row| row.try_get("", "gone"))?;
    Ok(u64::try_from(gone).unwrap_or(0))
}

pub(in crate::store::dialect) fn first_cursor() -> Cursor {
    Cursor { at: DateTime::<Utc>::UNIX_EPOCH.into(), tie: Uuid::nil().into() }
}

pub(in crate::store::dialect) fn cursor(row: &QueryResult) -> Result<Cursor, DbErr> {
    Ok(Cursor { at: row.try_get::<DateTime<Utc>>("", "at")?.into(), tie: row.try_get::<Uuid>("", "tie")?.into() })
}
