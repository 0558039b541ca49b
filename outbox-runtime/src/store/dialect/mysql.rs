//! SQL for `MariaDB` 10.11 and `MySQL` 8.4.
//!
//! Executable comments select between the two: only `MariaDB` runs `/*M! … */`, and only `MySQL` runs `/*!8xxxx … */`.
//!
//! Texts are written with numbered parameters (`?1`), as on `SQLite`, and lists travel as one JSON parameter that
//! `JSON_TABLE` opens. There is no `RETURNING` that both databases know: what must change rows and tell which is two
//! statements.

use std::collections::HashMap;

use chrono::{DateTime, Datelike as _, NaiveDateTime, Utc};
use sea_orm::{
    ColIdx, ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, DbErr, QueryResult, Statement, Value,
};
use serde_json::json;
use uuid::Uuid;

use super::Texts;
use crate::{
    db::{StoreError, TxError, begin, latest},
    store::outbox::{
        append::{NewEvent, share_out},
        lanes::Lease,
        pending::{Doubt, Published},
    },
};

/// How our tables compare text: byte by byte, trailing spaces included. Text out of JSON must say so too, or it is
/// compared in another way and finds no index.
macro_rules! text {
    ($length:literal) => {
        concat!(
            "varchar(",
            $length,
            ") CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */"
        )
    };
}
macro_rules! uuid {
    () => {
        "char(36) CHARACTER SET ascii COLLATE ascii_bin"
    };
}
/// Rows out of `[[lane, fence], …]`.
macro_rules! leases {
    ($parameter:literal) => {
        concat!("JSON_TABLE(", $parameter, ", '$[*]' COLUMNS (lane smallint PATH '$[0]', fence bigint PATH '$[1]'))")
    };
}

pub(super) mod cleanup;
mod holds;
pub(super) mod marking;
mod read;
pub(super) mod release;

pub(super) use read::read;

pub(super) const TEXTS: Texts = Texts {
    outbox_up: include_str!("mysql/outbox_up.sql"),
    outbox_down: include_str!("mysql/outbox_down.sql"),
    inbox_up: include_str!("mysql/inbox_up.sql"),
    inbox_down: include_str!("mysql/inbox_down.sql"),
    holds_up: include_str!("mysql/holds_up.sql"),
    holds_down: include_str!("mysql/holds_down.sql"),
    // A migration that stopped half-way is run again. What is there stays: fences must never fall.
    fill_meta: "INSERT INTO outbox_meta (lanes, schema_version) VALUES (?1, 1) ON DUPLICATE KEY UPDATE only_row = only_row",
    // Recursion ends at 1000 rows by default.
    fill_lanes: "INSERT INTO outbox_lanes (lane) \
        WITH RECURSIVE d (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM d WHERE n < 31) \
        SELECT a.n + 32 * b.n FROM d a CROSS JOIN d b WHERE a.n + 32 * b.n < ?1 \
        ON DUPLICATE KEY UPDATE fence = fence",
    find_meta: "SELECT table_name AS name FROM information_schema.tables \
        WHERE table_schema = DATABASE() AND table_name = 'outbox_meta'",
    meta: "SELECT lanes, schema_version FROM outbox_meta",
    event_exists: "SELECT event_id FROM outbox_events WHERE event_id = ?1",

    heartbeat: "INSERT INTO outbox_relays (relay_id, heartbeat_until, retention_ms) \
        VALUES (?1, UTC_TIMESTAMP(6) + INTERVAL (?2 * 1000) MICROSECOND, ?3) \
        ON DUPLICATE KEY UPDATE heartbeat_until = VALUES(heartbeat_until), retention_ms = VALUES(retention_ms)",
    live_relays: "SELECT count(*) AS live FROM outbox_relays WHERE heartbeat_until > UTC_TIMESTAMP(6) AND relay_id <> ?1",
    forget_relays: "DELETE FROM outbox_relays WHERE heartbeat_until < UTC_TIMESTAMP(6) - INTERVAL (?1 * 1000) MICROSECOND",
    deregister: "DELETE FROM outbox_relays WHERE relay_id = ?1",
    claim: include_str!("mysql/claim.sql"),
    renew: concat!(
        "UPDATE ",
        leases!("?3"),
        " mine STRAIGHT_JOIN outbox_lanes l FORCE INDEX (PRIMARY) ON l.lane = mine.lane AND l.fence = mine.fence AND l.claimed_by = ?1 \
        SET l.claim_until = UTC_TIMESTAMP(6) + INTERVAL (?2 * 1000) MICROSECOND"
    ),
    release: concat!(
        "UPDATE ",
        leases!("?2"),
        " mine STRAIGHT_JOIN outbox_lanes l FORCE INDEX (PRIMARY) ON l.lane = mine.lane AND l.fence = mine.fence AND l.claimed_by = ?1 \
        SET l.claimed_by = NULL, l.claim_until = NULL"
    ),

    // The driver is told the number that the statement met or made.
    lock_position: "INSERT INTO consumer_positions (consumer_name, aggregate_type, aggregate_id, last_sequence) \
        VALUES (?1, ?2, ?3, LAST_INSERT_ID(COALESCE((SELECT min(q.aggregate_sequence) - 1 FROM consumer_parked q WHERE \
          q.consumer_name = ?1 AND q.aggregate_type = ?2 AND q.aggregate_id = ?3 AND q.aggregate_sequence <= ?4), ?4))) \
        ON DUPLICATE KEY UPDATE last_sequence = LAST_INSERT_ID(last_sequence)",
    advance_position: "UPDATE consumer_positions SET last_sequence = ?4 \
        WHERE consumer_name = ?1 AND aggregate_type = ?2 AND aggregate_id = ?3",
    // Neither INSERT IGNORE, which hides other errors, nor ON DUPLICATE KEY, whose count of rows depends on the
    // connection. Whoever is here holds the aggregate's position, so nobody else inserts the same.
    claim_event: "INSERT INTO processed_events (consumer_name, event_id) SELECT ?1, ?2 FROM DUAL \
        WHERE NOT EXISTS (SELECT 1 FROM processed_events p WHERE p.consumer_name = ?1 AND p.event_id = ?2)",
    is_processed: "SELECT event_id FROM processed_events WHERE consumer_name = ?1 AND event_id = ?2",
    first_parked: "SELECT event_id, aggregate_sequence, envelope, reason, attempt_count, \
          COALESCE(retry_at <= UTC_TIMESTAMP(6), 0) AS is_due \
        FROM consumer_parked WHERE consumer_name = ?1 AND aggregate_type = ?2 AND aggregate_id = ?3 \
        ORDER BY aggregate_sequence, event_id LIMIT 1",
    park: "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, \
          envelope, reason, attempt_count, retry_at, last_error) \
        SELECT ?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, UTC_TIMESTAMP(6) + INTERVAL (?9 * 1000) MICROSECOND, ?10 FROM DUAL \
        WHERE NOT EXISTS (SELECT 1 FROM consumer_parked p WHERE p.consumer_name = ?1 AND p.event_id = ?2)",
    unpark: "DELETE FROM consumer_parked WHERE consumer_name = ?1 AND event_id = ?2",
    park_again: "UPDATE consumer_parked SET reason = ?3, attempt_count = ?4, \
          retry_at = UTC_TIMESTAMP(6) + INTERVAL (?5 * 1000) MICROSECOND, last_error = ?6 \
        WHERE consumer_name = ?1 AND event_id = ?2",
    due: "SELECT aggregate_type, aggregate_id FROM consumer_parked p \
        WHERE consumer_name = ?1 AND retry_at <= UTC_TIMESTAMP(6) \
        AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds b WHERE b.consumer_name = ?1) \
        AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = p.consumer_name \
          AND q.aggregate_type = p.aggregate_type AND q.aggregate_id = p.aggregate_id \
          AND (q.aggregate_sequence, q.event_id) < (p.aggregate_sequence, p.event_id)) \
        ORDER BY retry_at LIMIT ?2",
    next_due: "SELECT CAST(GREATEST(0, CEIL(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), min(retry_at)) / 1000)) AS SIGNED) \
          AS wait \
        FROM consumer_parked p WHERE consumer_name = ?1 AND retry_at IS NOT NULL \
        AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds b WHERE b.consumer_name = ?1) \
        AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = p.consumer_name \
          AND q.aggregate_type = p.aggregate_type AND q.aggregate_id = p.aggregate_id \
          AND (q.aggregate_sequence, q.event_id) < (p.aggregate_sequence, p.event_id))",
    resume_newer: "SELECT event_id FROM consumer_parked WHERE consumer_name = ?1 AND reason = 'newer_version' \
        FOR UPDATE SKIP LOCKED",

    lock_lanes: holds::LOCK_LANES,
    hold: holds::HOLD,
    flag: holds::FLAG,
    begin_release: holds::BEGIN_RELEASE,
    unflag: release::FLAGGED,
    advance_release: holds::ADVANCE_RELEASE,
    end_release: release::REMAINS,
    sweep: release::STRAY,
    retry_hold: holds::RETRY_HOLD,
    retry_holds: holds::RETRY_HOLDS,
    stored_event: holds::STORED_EVENT,
};

/// Parameters have no numbers here: each `?n` becomes a `?` with the nth value.
pub(super) fn statement(text: &str, values: impl IntoIterator<Item = Value>) -> Statement {
    let values: Vec<Value> = values.into_iter().collect();
    let mut sql = String::with_capacity(text.len());
    let mut in_order = Vec::with_capacity(values.len());
    let mut parts = text.split('?');
    sql.push_str(parts.next().unwrap_or_default());
    for part in parts {
        let rest = part.trim_start_matches(|c: char| c.is_ascii_digit());
        let number = part.strip_suffix(rest).and_then(|digits| digits.parse::<usize>().ok());
        in_order.extend(number.and_then(|number| values.get(number.checked_sub(1)?)).cloned());
        sql.push('?');
        sql.push_str(rest);
    }
    Statement::from_sql_and_values(DbBackend::MySql, sql, in_order)
}

fn list(items: impl Iterator<Item = serde_json::Value>) -> Value {
    serde_json::Value::Array(items.collect()).to_string().into()
}

/// One round trip where all events are of one aggregate, as they nearly always are.
const NUMBER_ONE: &str = "INSERT INTO outbox_sequences (aggregate_type, aggregate_id, last_sequence) \
    VALUES (?1, ?2, LAST_INSERT_ID(?3)) ON DUPLICATE KEY UPDATE last_sequence = LAST_INSERT_ID(last_sequence + ?3)";

macro_rules! keys {
    () => {
        concat!(
            "JSON_TABLE(?1, '$[*]' COLUMNS (aggregate_type ",
            text!(64),
            " PATH '$[0]', aggregate_id ",
            text!(255),
            " PATH '$[1]'))"
        )
    };
}

/// Locks in sorted order.
const NUMBER: &str = concat!(
    "INSERT INTO outbox_sequences (aggregate_type, aggregate_id, last_sequence) \
     SELECT j.aggregate_type, j.aggregate_id, count(*) FROM ",
    keys!(),
    " j GROUP BY j.aggregate_type, j.aggregate_id ORDER BY j.aggregate_type, j.aggregate_id \
     ON DUPLICATE KEY UPDATE last_sequence = outbox_sequences.last_sequence + VALUES(last_sequence)"
);

/// Rows of ours, so no other value of them can be seen.
const NUMBERED: &str = concat!(
    "SELECT s.aggregate_type, s.aggregate_id, s.last_sequence FROM ",
    keys!(),
    " j STRAIGHT_JOIN outbox_sequences s ON s.aggregate_type = j.aggregate_type AND s.aggregate_id = j.aggregate_id"
);

const LOG: &str = concat!(
    "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, \
       schema_version, payload, headers, occurred_at) \
     SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, headers, \
       occurred_at \
     FROM JSON_TABLE(?1, '$[*]' COLUMNS (ord FOR ORDINALITY, event_id ",
    uuid!(),
    " PATH '$[0]', aggregate_type ",
    text!(64),
    " PATH '$[1]', aggregate_id ",
    text!(255),
    " PATH '$[2]', aggregate_sequence bigint PATH '$[3]', event_type ",
    text!(128),
    " PATH '$[4]', schema_version int PATH '$[5]', payload longtext CHARACTER SET utf8mb4 PATH '$[6]', \
       headers longtext CHARACTER SET utf8mb4 PATH '$[7]', occurred_at datetime(6) PATH '$[8]')) j ORDER BY ord"
);

/// No row without `outbox_meta`.
const QUEUE: &str = concat!(
    "INSERT INTO outbox_pending (lane, event_id, available_at, sequence_name) \
     SELECT j.lane_hash % m.lanes, j.event_id, j.available_at, j.sequence_name \
     FROM JSON_TABLE(?1, '$[*]' COLUMNS (ord FOR ORDINALITY, event_id ",
    uuid!(),
    " PATH '$[0]', lane_hash bigint PATH '$[1]', available_at datetime(6) PATH '$[2]', sequence_name ",
    text!(64),
    " PATH '$[3]')) j CROSS JOIN outbox_meta m ORDER BY j.ord"
);

/// As the database reads it, whose time ends with the year 9999.
fn instant(at: DateTime<Utc>) -> String {
    let at = if at.year() > 9999 { "9999-12-31T23:59:59Z".parse().unwrap_or(at) } else { at };
    at.format("%Y-%m-%d %H:%M:%S%.6f").to_string()
}

pub(super) async fn append(tx: &DatabaseTransaction, events: &[NewEvent]) -> Result<Vec<i64>, DbErr> {
    let sequences = share_out(events, number(tx, events).await?)?;
    let rows = list(events.iter().zip(&sequences).map(|(e, sequence)| {
        json!([
            e.event_id,
            e.aggregate_type,
            e.aggregate_id,
            sequence,
            e.event_type,
            e.schema_version,
            e.payload.to_string(),
            e.headers_json().to_string(),
            instant(e.occurred_at),
        ])
    }));
    tx.execute_raw(statement(LOG, [rows])).await?;
    let queue =
        list(events.iter().map(|e| json!([e.event_id, e.lane_hash, e.available_at.map(instant), e.former_name()])));
    let queued = tx.execute_raw(statement(QUEUE, [queue])).await?.rows_affected();
    if queued != events.len() as u64 {
        return Err(DbErr::Custom("outbox_meta is empty: run the migrations of outbox_runtime".into()));
    }
    Ok(sequences)
}

/// Locks the sequences and raises them; the last number of each.
async fn number(tx: &DatabaseTransaction, events: &[NewEvent]) -> Result<HashMap<(String, String), i64>, DbErr> {
    let key = |event: &NewEvent| (event.sequence_name.to_owned(), event.aggregate_id.clone());
    if let [first, rest @ ..] = events
        && rest.iter().all(|e| e.sequence_name == first.sequence_name && e.aggregate_id == first.aggregate_id)
    {
        let count = i64::try_from(events.len()).unwrap_or(i64::MAX);
        let values = [first.sequence_name.into(), (&first.aggregate_id).into(), count.into()];
        let last = tx.execute_raw(statement(NUMBER_ONE, values)).await?.last_insert_id();
        return Ok(HashMap::from([(key(first), i64::try_from(last).unwrap_or(i64::MAX))]));
    }
    let keys = list(events.iter().map(|e| json!([e.sequence_name, e.aggregate_id])));
    tx.execute_raw(statement(NUMBER, [keys.clone()])).await?;
    let rows = tx.query_all_raw(statement(NUMBERED, [keys])).await?;
    rows.iter()
        .map(|row| {
            let key = (row.try_get("", "aggregate_type")?, row.try_get("", "aggregate_id")?);
            Ok((key, row.try_get("", "last_sequence")?))
        })
        .collect()
}

/// The predecessor may stand under a former name of the aggregate: each is tried. DISTINCT finds one by a step in the index.
const BLOCKED: &str = concat!(
    "SELECT d.event_id, e.event_id FROM JSON_TABLE(?1, '$[*]' COLUMNS (event_id ",
    uuid!(),
    " PATH '$[0]', lane smallint PATH '$[1]', predecessor bigint PATH '$[3]', aggregate_id ",
    text!(255),
    " PATH '$[2]', name ",
    text!(64),
    " PATH '$[4]')) d STRAIGHT_JOIN (SELECT DISTINCT aggregate_type AS name FROM outbox_events) names \
     STRAIGHT_JOIN outbox_events e ON e.aggregate_type = names.name AND e.aggregate_id = d.aggregate_id \
       AND e.aggregate_sequence = d.predecessor STRAIGHT_JOIN outbox_pending p \
       ON p.event_id = e.event_id AND p.lane = d.lane AND COALESCE(p.sequence_name, e.aggregate_type) = d.name"
);

pub(super) fn blocked(doubts: &[Doubt]) -> Statement {
    let doubts = doubts.iter().map(|d| json!([d.event_id, d.lane, d.aggregate_id, d.predecessor, d.name]));
    statement(BLOCKED, [list(doubts)])
}

/// A join and not IN, which would look at every row of the queue.
const DELETE: &str = concat!(
    "DELETE p FROM JSON_TABLE(?1, '$[*]' COLUMNS (event_id ",
    uuid!(),
    " PATH '$')) done STRAIGHT_JOIN outbox_pending p FORCE INDEX (PRIMARY) ON p.event_id = done.event_id"
);

pub(super) async fn mark(
    db: &DatabaseConnection,
    relay: &str,
    held: &[Lease],
    published: &[Published],
) -> Result<Vec<i16>, StoreError> {
    let tx = begin(db, latest(db)).await?;
    let [mine, _] = leases(held);
    let rows = tx.query_all_raw(statement(TEXTS.lock_lanes, [relay.into(), mine])).await?;
    let held = rows.iter().map(|row| row.try_get("", "lane")).collect::<Result<Vec<i16>, _>>()?;
    let mut done: Vec<Uuid> = published.iter().filter(|p| held.contains(&p.lane)).map(|p| p.event_id).collect();
    if !done.is_empty() {
        done.sort_unstable();
        tx.execute_raw(statement(DELETE, [uuids(&done)])).await?;
    }
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(held)
}

const CLAIMED: &str = concat!(
    "UPDATE ",
    leases!("?3"),
    " mine STRAIGHT_JOIN outbox_lanes l FORCE INDEX (PRIMARY) ON l.lane = mine.lane \
     SET l.claimed_by = ?1, l.claim_until = UTC_TIMESTAMP(6) + INTERVAL (?2 * 1000) MICROSECOND, l.fence = mine.fence"
);

/// Locks free lanes that nobody else is about to claim, then writes into them.
pub(super) async fn claim(db: &DatabaseConnection, values: [Value; 4]) -> Result<Vec<QueryResult>, StoreError> {
    let [relay, ttl, most, except] = values;
    let tx = begin(db, latest(db)).await?;
    let rows = tx.query_all_raw(statement(TEXTS.claim, [most, except])).await?;
    let pair = |row: &QueryResult| Ok(json!([row.try_get::<i16>("", "lane")?, row.try_get::<i64>("", "fence")?]));
    let pairs = rows.iter().map(pair).collect::<Result<Vec<_>, DbErr>>()?;
    if !pairs.is_empty() {
        tx.execute_raw(statement(CLAIMED, [relay, ttl, list(pairs.into_iter())])).await?;
    }
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(rows)
}

const RENEWED: &str = concat!(
    "SELECT l.lane FROM ",
    leases!("?2"),
    " mine STRAIGHT_JOIN outbox_lanes l ON l.lane = mine.lane AND l.fence = mine.fence WHERE l.claimed_by = ?1"
);

/// A fence never comes back: a lane that is ours afterwards was ours when it was renewed.
pub(super) async fn renew(db: &DatabaseConnection, values: [Value; 4]) -> Result<Vec<QueryResult>, StoreError> {
    let [relay, ttl, mine, _] = values;
    db.execute_raw(statement(TEXTS.renew, [relay.clone(), ttl, mine.clone()])).await?;
    Ok(db.query_all_raw(statement(RENEWED, [relay, mine])).await?)
}

/// Both in the first; statements need not name the second.
pub(super) fn leases(leases: &[Lease]) -> [Value; 2] {
    [list(leases.iter().map(|lease| json!([lease.lane, lease.fence]))), Value::String(None)]
}

pub(super) fn lanes(lanes: &[i16]) -> Value {
    list(lanes.iter().map(|lane| json!(lane)))
}

pub(super) fn uuids(ids: &[Uuid]) -> Value {
    list(ids.iter().map(|id| json!(id)))
}

pub(super) fn uuid(id: Uuid) -> Value {
    id.to_string().into()
}

pub(super) fn get_uuid(row: &QueryResult, column: impl ColIdx) -> Result<Uuid, DbErr> {
    let text: String = row.try_get_by(column)?;
    text.parse().map_err(|error| DbErr::Type(format!("column {column:?} holds no UUID: {error}")))
}

pub(super) fn get_timestamp(row: &QueryResult, column: impl ColIdx) -> Result<DateTime<Utc>, DbErr> {
    Ok(row.try_get_by::<NaiveDateTime, _>(column)?.and_utc())
}
