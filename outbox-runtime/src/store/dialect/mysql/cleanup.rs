//! Cleanup on `MariaDB`. An index ends with the primary key, so that is the tie.

use chrono::{DateTime, NaiveDateTime};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, QueryResult, Value};
use uuid::Uuid;

use super::{get_uuid, statement, uuids};
use crate::{
    db::{StoreError, TxError, begin, latest},
    store::{
        cleanup::lease::{LOG, Term},
        dialect::{
            Dialect,
            cleanup::{CleanupTexts, Cursor, DutyTexts},
        },
    },
};

macro_rules! duty {
    ($table:literal, $live:literal) => {
        DutyTexts {
            ensure: concat!("INSERT INTO ", $table, " (duty) VALUES (?1) ON DUPLICATE KEY UPDATE duty = duty"),
            look: concat!(
                "SELECT fence, \
                   CAST(CEIL(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), next_due) / 1000) AS SIGNED) AS due_in, \
                   CAST(CEIL(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), until) / 1000) AS SIGNED) AS held_for, ",
                $live,
                " FROM ",
                $table,
                " WHERE duty = ?1"
            ),
            claim: concat!(
                "UPDATE ",
                $table,
                " SET owner = ?2, until = UTC_TIMESTAMP(6) + INTERVAL (?3 * 1000) MICROSECOND, fence = fence + 1 \
                 WHERE duty = ?1 AND fence = ?4 AND (until IS NULL OR until < UTC_TIMESTAMP(6))"
            ),
            renew: concat!(
                "UPDATE ",
                $table,
                " SET until = UTC_TIMESTAMP(6) + INTERVAL (?4 * 1000) MICROSECOND \
                 WHERE duty = ?1 AND owner = ?2 AND fence = ?3"
            ),
            finish: concat!(
                "UPDATE ",
                $table,
                " SET owner = NULL, until = NULL, \
                   next_due = UTC_TIMESTAMP(6) + INTERVAL (?4 * 1000) MICROSECOND \
                 WHERE duty = ?1 AND owner = ?2 AND fence = ?3"
            ),
        }
    };
}

/// In microseconds, how long the log is kept: ?1 in ms, or longer if a live relay says so.
macro_rules! keeps {
    () => {
        "(SELECT GREATEST(?1, COALESCE(max(r.retention_ms), 0)) * 1000 AS keeps FROM outbox_relays r \
           WHERE r.heartbeat_until > UTC_TIMESTAMP(6))"
    };
}

/// Whether a replay that still lives may want the event: whatever was recorded before it began.
macro_rules! is_replayed {
    () => {
        "EXISTS (SELECT 1 FROM outbox_replays x WHERE x.state = 'running' AND e.recorded_at <= x.bound \
           AND x.heartbeat_until > UTC_TIMESTAMP(6))"
    };
}

/// Whether the event `e`, old enough by its row, may go: it is published, and not late and just now.
macro_rules! goes {
    () => {
        concat!(
            "(NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id) \
              AND NOT EXISTS (SELECT 1 FROM outbox_published u WHERE u.event_id = e.event_id \
                AND u.published_at >= UTC_TIMESTAMP(6) - INTERVAL (",
            keeps!(),
            ") MICROSECOND AND u.published_at > e.recorded_at + INTERVAL (",
            keeps!(),
            " DIV 2) MICROSECOND) AND NOT ",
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
        "(SELECT count(*) FROM outbox_relays WHERE heartbeat_until > UTC_TIMESTAMP(6)) AS live, \
         (SELECT max(retention_ms) FROM outbox_relays WHERE heartbeat_until > UTC_TIMESTAMP(6)) AS retention_ms"
    ),
    inbox_duty: duty!("consumer_cleanup_leases", "CAST(8 AS SIGNED) AS live, CAST(NULL AS SIGNED) AS retention_ms"),
    // The limit stands inside, so that rows that must stay are passed over once.
    log_window: concat!(
        "SELECT e.event_id, e.recorded_at AS at, e.event_id AS tie, ",
        goes!(),
        " AS goes FROM (SELECT event_id, recorded_at FROM outbox_events FORCE INDEX (outbox_events_recorded) \
           WHERE recorded_at < UTC_TIMESTAMP(6) - INTERVAL (",
        keeps!(),
        ") MICROSECOND AND (recorded_at > ?2 OR (recorded_at = ?2 AND event_id > ?3)) \
           ORDER BY recorded_at, event_id LIMIT ?4) e ORDER BY e.recorded_at, e.event_id"
    ),
    log_rows: concat!(
        "SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version, \
          e.payload, e.headers, e.occurred_at, e.recorded_at, u.published_at, u.event_id IS NOT NULL AS was_noted, \
          r.kind, r.payload AS repair_payload, r.schema_version AS repair_version, r.who, r.why, r.at AS repaired_at \
        FROM JSON_TABLE(?1, '$[*]' COLUMNS (event_id ",
        uuid!(),
        " PATH '$')) j STRAIGHT_JOIN outbox_events e ON e.event_id = j.event_id \
        LEFT JOIN outbox_published u ON u.event_id = e.event_id \
        LEFT JOIN outbox_repairs r ON r.event_id = e.event_id ORDER BY e.recorded_at, e.event_id"
    ),
    inbox_window: "SELECT e.event_id, e.processed_at AS at, e.event_id AS tie, NOT EXISTS (SELECT 1 FROM consumer_parked q \
          WHERE q.consumer_name = ?1 AND q.event_id = e.event_id) AS goes \
        FROM (SELECT event_id, processed_at FROM processed_events FORCE INDEX (processed_events_age) \
          WHERE consumer_name = ?1 AND processed_at < UTC_TIMESTAMP(6) - INTERVAL (?2 * 1000) MICROSECOND \
          AND (processed_at > ?3 OR (processed_at = ?3 AND event_id > ?4)) \
          ORDER BY processed_at, event_id LIMIT ?5) e ORDER BY e.processed_at, e.event_id",
    inbox_delete: INBOX_DELETE,
};

macro_rules! of_these {
    ($table:literal, $list:literal) => {
        concat!(
            "DELETE e FROM JSON_TABLE(",
            $list,
            ", '$[*]' COLUMNS (event_id ",
            uuid!(),
            " PATH '$')) j STRAIGHT_JOIN ",
            $table,
            " e FORCE INDEX (PRIMARY) ON e.event_id = j.event_id"
        )
    };
}

/// Locks the duty's row: while it is ours nobody else deletes.
macro_rules! on_duty {
    ($table:literal) => {
        concat!("SELECT duty FROM ", $table, " WHERE duty = ?1 AND owner = ?2 AND fence = ?3 FOR UPDATE")
    };
}

/// A deletion waits for every row that its conditions meet on their way, whoever has it, and keeps all others waiting
/// meanwhile, the heartbeats of relays too. So a read decides, which waits for nobody, and the deletion goes by key: what
/// is published is never pending again.
const GOING: &str = concat!(
    "SELECT e.event_id FROM JSON_TABLE(?2, '$[*]' COLUMNS (event_id ",
    uuid!(),
    " PATH '$')) j STRAIGHT_JOIN outbox_events e ON e.event_id = j.event_id \
     WHERE e.recorded_at < UTC_TIMESTAMP(6) - INTERVAL (",
    keeps!(),
    ") MICROSECOND AND ",
    goes!()
);

const DELETE: &str = of_these!("outbox_events", "?1");

const INBOX_GOING: &str = concat!(
    "SELECT e.event_id FROM JSON_TABLE(?3, '$[*]' COLUMNS (event_id ",
    uuid!(),
    " PATH '$')) j STRAIGHT_JOIN processed_events e ON e.consumer_name = ?1 AND e.event_id = j.event_id \
     WHERE e.processed_at < UTC_TIMESTAMP(6) - INTERVAL (?2 * 1000) MICROSECOND \
       AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = ?1 AND q.event_id = e.event_id)"
);

/// The age again: a rebuild may have cleared the row, and written it anew.
const INBOX_DELETE: &str = concat!(
    "DELETE e FROM JSON_TABLE(?3, '$[*]' COLUMNS (event_id ",
    uuid!(),
    " PATH '$')) j STRAIGHT_JOIN processed_events e FORCE INDEX (PRIMARY) \
       ON e.consumer_name = ?1 AND e.event_id = j.event_id \
     WHERE e.processed_at < UTC_TIMESTAMP(6) - INTERVAL (?2 * 1000) MICROSECOND"
);

/// Of these events only, and only of those whose row is gone.
const DELETE_REPAIRS: &str = concat!(
    of_these!("outbox_repairs", "?1"),
    " WHERE NOT EXISTS (SELECT 1 FROM outbox_events l WHERE l.event_id = e.event_id)"
);
const DELETE_PUBLISHED: &str = concat!(
    of_these!("outbox_published", "?1"),
    " WHERE NOT EXISTS (SELECT 1 FROM outbox_events l WHERE l.event_id = e.event_id)"
);

pub(in crate::store::dialect) async fn delete_log(
    db: &DatabaseConnection,
    retention_ms: i64,
    ids: &[Uuid],
    term: &Term,
) -> Result<u64, StoreError> {
    let tx = begin(db, latest(db)).await?;
    let owner: [Value; 3] = [LOG.into(), (&term.owner).into(), term.fence.into()];
    let mut gone = 0;
    if tx.query_one_raw(statement(on_duty!("outbox_cleanup_leases"), owner)).await?.is_some() {
        let going = found(&tx.query_all_raw(statement(GOING, [retention_ms.into(), uuids(ids)])).await?)?;
        let list = uuids(&going);
        if !going.is_empty() {
            gone = tx.execute_raw(statement(DELETE, [list.clone()])).await?.rows_affected();
        }
        // Also of those that went before and left something behind.
        let list = if going.len() == ids.len() { list } else { uuids(ids) };
        tx.execute_raw(statement(DELETE_REPAIRS, [list.clone()])).await?;
        tx.execute_raw(statement(DELETE_PUBLISHED, [list])).await?;
    }
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(gone)
}

/// As [`delete_log`], of an inbox.
pub(in crate::store::dialect) async fn delete_inbox(
    db: &DatabaseConnection,
    consumer: &str,
    horizon_ms: i64,
    ids: &[Uuid],
    term: &Term,
) -> Result<u64, StoreError> {
    let tx = begin(db, latest(db)).await?;
    let owner: [Value; 3] = [consumer.into(), (&term.owner).into(), term.fence.into()];
    let mut gone = 0;
    if tx.query_one_raw(statement(on_duty!("consumer_cleanup_leases"), owner)).await?.is_some() {
        let values = |ids: &[Uuid]| -> [Value; 3] { [consumer.into(), horizon_ms.into(), uuids(ids)] };
        let going = found(&tx.query_all_raw(statement(INBOX_GOING, values(ids))).await?)?;
        if !going.is_empty() {
            tx.execute_raw(statement(Dialect::Mysql.effects().forget, values(&going))).await?;
            gone = tx.execute_raw(statement(TEXTS.inbox_delete, values(&going))).await?.rows_affected();
        }
    }
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(gone)
}

fn found(rows: &[QueryResult]) -> Result<Vec<Uuid>, DbErr> {
    rows.iter().map(|row| get_uuid(row, "event_id")).collect()
}

pub(in crate::store::dialect) fn first_cursor() -> Cursor {
    Cursor { at: DateTime::UNIX_EPOCH.naive_utc().into(), tie: Uuid::nil().to_string().into() }
}

pub(in crate::store::dialect) fn cursor(row: &QueryResult) -> Result<Cursor, DbErr> {
    Ok(Cursor { at: row.try_get::<NaiveDateTime>("", "at")?.into(), tie: row.try_get::<String>("", "tie")?.into() })
}
