//! `PostgreSQL` 15 and later.

mod append;
pub(super) mod cleanup;
pub(super) mod marking;
mod read;

use chrono::{DateTime, Utc};
use sea_orm::{ColIdx, DatabaseConnection, DbBackend, DbErr, QueryResult, Statement, Value};
use uuid::Uuid;

pub(super) use append::append;
pub(super) use read::read;

use super::Texts;
use crate::{
    db::{StoreError, autocommit, plans},
    store::outbox::{
        lanes::Lease,
        pending::{Doubt, Published},
    },
};

pub(super) const TEXTS: Texts = Texts {
    outbox_up: include_str!("postgres/outbox_up.sql"),
    outbox_down: include_str!("postgres/outbox_down.sql"),
    inbox_up: include_str!("postgres/inbox_up.sql"),
    inbox_down: include_str!("postgres/inbox_down.sql"),
    holds_up: include_str!("postgres/holds_up.sql"),
    holds_down: include_str!("postgres/holds_down.sql"),
    fill_meta: "INSERT INTO outbox_meta (lanes, schema_version) VALUES ($1, 1)",
    fill_lanes: "INSERT INTO outbox_lanes (lane) SELECT generate_series(0, $1 - 1)",
    find_meta: "SELECT relname::text FROM pg_class WHERE oid = to_regclass('outbox_meta')",
    meta: "SELECT lanes, schema_version FROM outbox_meta",
    event_exists: "SELECT event_id FROM outbox_events WHERE event_id = $1",

    heartbeat: "WITH beat AS (\
          INSERT INTO outbox_relays (relay_id, heartbeat_until, retention_ms) \
          VALUES ($1, clock_timestamp() + $2 * interval '1 millisecond', $3) ON CONFLICT (relay_id) \
          DO UPDATE SET heartbeat_until = excluded.heartbeat_until, retention_ms = excluded.retention_ms) \
        SELECT count(*) AS live FROM outbox_relays WHERE heartbeat_until > clock_timestamp() AND relay_id <> $1",
    live_relays: "SELECT count(*) AS live FROM outbox_relays WHERE heartbeat_until > clock_timestamp() AND relay_id <> $1",
    forget_relays: "DELETE FROM outbox_relays WHERE heartbeat_until < clock_timestamp() - $1 * interval '1 millisecond'",
    deregister: "DELETE FROM outbox_relays WHERE relay_id = $1",
    // Materialized: a sub-select that locks must not be run twice by a plan.
    claim: "WITH free AS MATERIALIZED (\
          SELECT lane FROM outbox_lanes \
          WHERE (claimed_by IS NULL OR claim_until < clock_timestamp()) AND lane <> ALL ($4) \
          ORDER BY lane LIMIT $3 FOR UPDATE SKIP LOCKED) \
        UPDATE outbox_lanes l SET claimed_by = $1, claim_until = clock_timestamp() + $2 * interval '1 millisecond', \
          fence = l.fence + 1 \
        FROM free WHERE l.lane = free.lane RETURNING l.lane, l.fence",
    renew: "UPDATE outbox_lanes l SET claim_until = clock_timestamp() + $2 * interval '1 millisecond' \
        FROM unnest($3::smallint[], $4::bigint[]) AS mine (lane, fence) \
        WHERE l.lane = mine.lane AND l.fence = mine.fence AND l.claimed_by = $1 RETURNING l.lane",
    release: "UPDATE outbox_lanes l SET claimed_by = NULL, claim_until = NULL \
        FROM unnest($2::smallint[], $3::bigint[]) AS mine (lane, fence) \
        WHERE l.lane = mine.lane AND l.fence = mine.fence AND l.claimed_by = $1",

    lock_position: "INSERT INTO consumer_positions AS p (consumer_name, aggregate_type, aggregate_id, last_sequence) \
        VALUES ($1, $2, $3, COALESCE((SELECT min(q.aggregate_sequence) - 1 FROM consumer_parked q \
          WHERE q.consumer_name = $1 AND q.aggregate_type = $2 AND q.aggregate_id = $3 AND q.aggregate_sequence <= $4), $4)) \
        ON CONFLICT (consumer_name, aggregate_type, aggregate_id) \
        DO UPDATE SET last_sequence = p.last_sequence RETURNING last_sequence",
    advance_position: "UPDATE consumer_positions SET last_sequence = $4 \
        WHERE consumer_name = $1 AND aggregate_type = $2 AND aggregate_id = $3",
    claim_event: "INSERT INTO processed_events (consumer_name, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING",
    is_processed: "SELECT event_id FROM processed_events WHERE consumer_name = $1 AND event_id = $2",
    first_parked: "SELECT event_id, aggregate_sequence, envelope, reason, attempt_count, \
          COALESCE(retry_at <= clock_timestamp(), false) AS is_due \
        FROM consumer_parked WHERE consumer_name = $1 AND aggregate_type = $2 AND aggregate_id = $3 \
        ORDER BY aggregate_sequence, event_id LIMIT 1",
    park: "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, \
          envelope, reason, attempt_count, retry_at, last_error) \
        VALUES ($1, $2, $3, $4, $5, $6, $7, $8, clock_timestamp() + $9 * interval '1 millisecond', $10) \
        ON CONFLICT DO NOTHING",
    unpark: "DELETE FROM consumer_parked WHERE consumer_name = $1 AND event_id = $2",
    park_again: "UPDATE consumer_parked SET reason = $3, attempt_count = $4, \
          retry_at = clock_timestamp() + $5 * interval '1 millisecond', last_error = $6 \
        WHERE consumer_name = $1 AND event_id = $2",
    due: "SELECT aggregate_type, aggregate_id FROM consumer_parked p \
        WHERE consumer_name = $1 AND retry_at <= clock_timestamp() \
        AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds b WHERE b.consumer_name = $1) \
        AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = p.consumer_name \
          AND q.aggregate_type = p.aggregate_type AND q.aggregate_id = p.aggregate_id \
          AND (q.aggregate_sequence, q.event_id) < (p.aggregate_sequence, p.event_id)) \
        ORDER BY retry_at LIMIT $2",
    next_due: "SELECT CAST(GREATEST(0, CEIL(EXTRACT(EPOCH FROM min(retry_at) - clock_timestamp()) * 1000)) AS bigint) AS wait \
        FROM consumer_parked p WHERE consumer_name = $1 AND retry_at IS NOT NULL \
        AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds b WHERE b.consumer_name = $1) \
        AND NOT EXISTS (SELECT 1 FROM consumer_parked q WHERE q.consumer_name = p.consumer_name \
          AND q.aggregate_type = p.aggregate_type AND q.aggregate_id = p.aggregate_id \
          AND (q.aggregate_sequence, q.event_id) < (p.aggregate_sequence, p.event_id)) \
        HAVING min(retry_at) IS NOT NULL",
    // A handler has the row of its event for as long as it takes.
    resume_newer: "WITH free AS MATERIALIZED (SELECT event_id FROM consumer_parked \
          WHERE consumer_name = $1 AND reason = 'newer_version' FOR UPDATE SKIP LOCKED) \
        UPDATE consumer_parked SET retry_at = clock_timestamp() \
        WHERE consumer_name = $1 AND event_id IN (SELECT event_id FROM free)",

    // A relay that is frozen inside such a transaction would keep its lanes from all others: the server ends it. And one
    // that waits for a lock in there would keep itself from renewing them. What follows is dear by estimate where the queue is
    // long, and would be compiled for 0.3 s to run for 0.01.
    lock_lanes: "WITH patience AS MATERIALIZED ( \
          SELECT set_config('idle_in_transaction_session_timeout', '10s', true), set_config('lock_timeout', '3s', true), \
            set_config('jit', 'off', true)) \
        SELECT l.lane FROM patience CROSS JOIN outbox_lanes l \
        JOIN unnest($2::smallint[], $3::bigint[]) AS mine (lane, fence) ON l.lane = mine.lane AND l.fence = mine.fence \
        WHERE l.claimed_by = $1 FOR SHARE OF l",
    hold: "INSERT INTO outbox_holds AS h (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state, \
          attempt_count, retry_at, last_error) \
        SELECT $1, $2, $3, p.event_id, $5, $6, $7, CASE WHEN $6 = 'scheduled' THEN p.available_at \
          ELSE clock_timestamp() + $8 * interval '1 millisecond' END, $9 \
        FROM outbox_pending p WHERE p.event_id = $4 AND p.lane = $3 \
        ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET lane = excluded.lane, event_id = excluded.event_id, \
          aggregate_sequence = excluded.aggregate_sequence, state = excluded.state, released_through = NULL, \
          attempt_count = excluded.attempt_count, retry_at = excluded.retry_at, last_error = excluded.last_error, \
          since = CASE WHEN h.event_id <> excluded.event_id THEN excluded.since \
            WHEN h.state = 'scheduled' THEN h.retry_at ELSE h.since END",
    flag: "UPDATE outbox_pending SET held = true WHERE NOT held AND event_id = ANY ($1) AND EXISTS ( \
          SELECT 1 FROM outbox_events e JOIN outbox_holds h \
          ON h.aggregate_type = COALESCE(outbox_pending.sequence_name, e.aggregate_type) AND h.aggregate_id = e.aggregate_id \
          WHERE e.event_id = outbox_pending.event_id AND e.aggregate_sequence >= h.aggregate_sequence \
          AND NOT (h.state = 'releasing' AND e.aggregate_sequence <= h.released_through))",
    begin_release: "UPDATE outbox_holds h SET state = 'releasing', released_through = aggregate_sequence, \
          retry_at = clock_timestamp() \
        WHERE aggregate_type = $1 AND aggregate_id = $2 AND state IN ('retrying', 'scheduled') \
        AND NOT EXISTS (SELECT 1 FROM outbox_pending p WHERE p.event_id = h.event_id)",
    // Sequences have no holes, so the next ones are known by their numbers, under whatever names they stand. An array and
    // LATERAL: left to the planner, both statements walk through the whole queue (2 s for each thousand of 100,000).
    unflag: "WITH RECURSIVE names (name) AS ( \
          SELECT min(aggregate_type) FROM outbox_events \
          UNION ALL \
          SELECT (SELECT min(e.aggregate_type) FROM outbox_events e WHERE e.aggregate_type > names.name) \
          FROM names WHERE names.name IS NOT NULL) \
        UPDATE outbox_pending SET held = false WHERE held AND event_id = ANY (ARRAY( \
          SELECT f.event_id FROM outbox_holds h CROSS JOIN names CROSS JOIN LATERAL ( \
            SELECT e.event_id FROM outbox_events e \
            WHERE e.aggregate_type = names.name AND e.aggregate_id = h.aggregate_id \
              AND e.aggregate_sequence > h.released_through AND e.aggregate_sequence <= h.released_through + $3 \
            ORDER BY e.aggregate_sequence LIMIT $3) f \
          WHERE h.aggregate_type = $1 AND h.aggregate_id = $2 AND h.state = 'releasing')) \
        AND COALESCE(sequence_name, \
          (SELECT e.aggregate_type FROM outbox_events e WHERE e.event_id = outbox_pending.event_id)) = $1",
    advance_release: "UPDATE outbox_holds SET released_through = released_through + $3 \
        WHERE aggregate_type = $1 AND aggregate_id = $2 AND state = 'releasing'",
    end_release: "WITH RECURSIVE names (name) AS ( \
          SELECT min(aggregate_type) FROM outbox_events \
          UNION ALL \
          SELECT (SELECT min(e.aggregate_type) FROM outbox_events e WHERE e.aggregate_type > names.name) \
          FROM names WHERE names.name IS NOT NULL) \
        DELETE FROM outbox_holds h WHERE h.aggregate_type = $1 AND h.aggregate_id = $2 AND h.state = 'releasing' \
        AND NOT EXISTS (SELECT 1 FROM names CROSS JOIN LATERAL ( \
          SELECT 1 FROM outbox_events e CROSS JOIN LATERAL ( \
            SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id AND p.held \
              AND COALESCE(p.sequence_name, e.aggregate_type) = $1 OFFSET 0) waiting \
          WHERE e.aggregate_type = names.name AND e.aggregate_id = h.aggregate_id \
            AND e.aggregate_sequence > h.released_through ORDER BY e.aggregate_sequence LIMIT 1) first)",
    sweep: "UPDATE outbox_pending SET held = false WHERE held AND lane = ANY ($1) AND NOT EXISTS (SELECT 1 FROM outbox_events e JOIN outbox_holds h \
          ON h.aggregate_type = COALESCE(outbox_pending.sequence_name, e.aggregate_type) AND h.aggregate_id = e.aggregate_id \
          WHERE e.event_id = outbox_pending.event_id)",
    // The first statement of a repair, which the relay waits for.
    retry_hold: "WITH patience AS MATERIALIZED ( \
          SELECT set_config('idle_in_transaction_session_timeout', '10s', true)) \
        UPDATE outbox_holds SET state = 'retrying', retry_at = clock_timestamp(), attempt_count = 0 FROM patience \
        WHERE event_id = $1 AND state IN ('quarantined', 'retrying')",
    retry_holds: "UPDATE outbox_holds SET state = 'retrying', retry_at = clock_timestamp(), attempt_count = 0 \
        WHERE state = 'quarantined' AND (CAST($1 AS text) IS NULL OR aggregate_type = $1) \
        AND (CAST($2 AS text) IS NULL OR event_id IN (SELECT e.event_id FROM outbox_holds h \
          JOIN outbox_events e ON e.event_id = h.event_id WHERE e.event_type = $2))",
    stored_event: "SELECT e.event_type, e.schema_version FROM outbox_pending p \
        LEFT JOIN outbox_events e ON e.event_id = p.event_id WHERE p.event_id = $1",
};

/// The predecessor may stand under a former name of the aggregate, so every name there is is tried; they are few,
/// and found by one step in the index each.
const BLOCKED: &str = "\
WITH RECURSIVE names (name) AS (
  SELECT min(aggregate_type) FROM outbox_events
  UNION ALL
  SELECT (SELECT min(e.aggregate_type) FROM outbox_events e WHERE e.aggregate_type > names.name)
  FROM names WHERE names.name IS NOT NULL
), every (names) AS MATERIALIZED (SELECT array_agg(name) FROM names WHERE name IS NOT NULL)
SELECT d.event_id, b.event_id FROM unnest($1::uuid[], $2::smallint[], $3::text[], $4::bigint[], $5::text[])
  AS d (event_id, lane, aggregate_id, predecessor, name)
CROSS JOIN LATERAL (
  SELECT e.event_id FROM outbox_events e CROSS JOIN LATERAL (
    SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id AND p.lane = d.lane
      AND COALESCE(p.sequence_name, e.aggregate_type) = d.name OFFSET 0) waiting
  WHERE e.aggregate_type = ANY ((SELECT names FROM every)::text[]) AND e.aggregate_id = d.aggregate_id
    AND e.aggregate_sequence = d.predecessor
  LIMIT 1
) b";

pub(super) fn blocked(doubts: &[Doubt]) -> Statement {
    let values = [
        Value::from(doubts.iter().map(|doubt| doubt.event_id).collect::<Vec<Uuid>>()),
        Value::from(doubts.iter().map(|doubt| doubt.lane).collect::<Vec<i16>>()),
        Value::from(doubts.iter().map(|doubt| doubt.aggregate_id.clone()).collect::<Vec<String>>()),
        Value::from(doubts.iter().map(|doubt| doubt.predecessor).collect::<Vec<i64>>()),
        Value::from(doubts.iter().map(|doubt| doubt.name.clone()).collect::<Vec<String>>()),
    ];
    Statement::from_sql_and_values(DbBackend::Postgres, BLOCKED, values)
}

/// Of so many at once there may be many more in the table.
const MUCH: usize = 64;

/// The lane rows are locked first; a lane that is not ours any more takes no part. `IS TRUE` keeps it a look into a hash table for each
/// row: as a join, the planner would ask the index for one row at a time, which takes a third longer. And in a subquery it takes the ids
/// for few, whose rows it finds by the index.
const MARK: &str = "\
WITH held AS MATERIALIZED (
  SELECT l.lane FROM outbox_lanes l
  JOIN unnest($2::smallint[], $3::bigint[]) AS mine (lane, fence) ON l.lane = mine.lane AND l.fence = mine.fence
  WHERE l.claimed_by = $1 FOR SHARE OF l
), gone AS (
  DELETE FROM outbox_pending WHERE event_id = ANY ((SELECT $4::uuid[])::uuid[]) AND (lane IN (SELECT lane FROM held)) IS TRUE
)
SELECT lane FROM held";

pub(super) async fn mark(
    db: &DatabaseConnection,
    relay: &str,
    held: &[Lease],
    published: &[Published],
) -> Result<Vec<i16>, StoreError> {
    if published.len() > MUCH {
        plans::has_much(MARK);
    }
    let statement = || {
        let [lanes, fences] = leases(held);
        let ids: Vec<Uuid> = published.iter().map(|p| p.event_id).collect();
        let values = [relay.into(), lanes, fences, Value::from(ids)];
        Statement::from_sql_and_values(DbBackend::Postgres, MARK, values)
    };
    let rows = autocommit::query_all(db, statement).await?;
    Ok(rows.iter().map(|row| row.try_get("", "lane")).collect::<Result<_, _>>()?)
}

pub(super) fn leases(leases: &[Lease]) -> [Value; 2] {
    let (lanes, fences): (Vec<i16>, Vec<i64>) = leases.iter().map(|lease| (lease.lane, lease.fence)).unzip();
    [Value::from(lanes), Value::from(fences)]
}

pub(super) fn lanes(lanes: &[i16]) -> Value {
    Value::from(lanes.to_vec())
}

pub(super) fn uuids(ids: &[Uuid]) -> Value {
    Value::from(ids.to_vec())
}

pub(super) fn uuid(id: Uuid) -> Value {
    id.into()
}

pub(super) fn get_uuid(row: &QueryResult, column: impl ColIdx) -> Result<Uuid, DbErr> {
    row.try_get_by(column)
}

pub(super) fn get_timestamp(row: &QueryResult, column: impl ColIdx) -> Result<DateTime<Utc>, DbErr> {
    row.try_get_by(column)
}
