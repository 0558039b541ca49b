//! CompletionOptions with a trace, or with the log row, on `PostgreSQL`.

use sea_orm::{DatabaseConnection, DbBackend, Statement, Value};
use uuid::Uuid;

use super::{MUCH, leases};
use crate::{
    db::{StoreError, autocommit, plans},
    retention::policy::CompletionOptions,
    store::outbox::{lanes::Lease, pending::Published},
};

/// Whether the log row goes, and which publications are late, hangs on the longest time that a live relay wants it kept.
const MARK: &str = "\
WITH held AS MATERIALIZED (
  SELECT l.lane FROM outbox_lanes l
  JOIN unnest($2::smallint[], $3::bigint[]) AS mine (lane, fence) ON l.lane = mine.lane AND l.fence = mine.fence
  WHERE l.claimed_by = $1 FOR SHARE OF l
), k AS MATERIALIZED (
  SELECT GREATEST($5, (SELECT max(retention_ms) FROM outbox_relays WHERE heartbeat_until > clock_timestamp()))
    * interval '1 millisecond' AS keeps
), gone AS (
  DELETE FROM outbox_pending WHERE event_id = ANY ((SELECT $4::uuid[])::uuid[]) AND (lane IN (SELECT lane FROM held)) IS TRUE RETURNING event_id
), noted AS (
  INSERT INTO outbox_published (event_id, published_at, relay)
  SELECT g.event_id, clock_timestamp(), $1 FROM gone g JOIN outbox_events e ON e.event_id = g.event_id CROSS JOIN k
  WHERE $6 OR (k.keeps > interval '0' AND e.recorded_at < clock_timestamp() - k.keeps / 2)
  ON CONFLICT (event_id) DO UPDATE SET published_at = excluded.published_at, relay = excluded.relay
), log AS (
  DELETE FROM outbox_events e USING gone g, k WHERE e.event_id = g.event_id AND $7 AND k.keeps = interval '0'
  RETURNING e.event_id
), repairs AS (
  DELETE FROM outbox_repairs r USING log WHERE r.event_id = log.event_id
)
SELECT lane FROM held";

pub(in crate::store::dialect) async fn mark(
    db: &DatabaseConnection,
    relay: &str,
    held: &[Lease],
    published: &[Published],
    marking: CompletionOptions,
) -> Result<Vec<i16>, StoreError> {
    if published.len() > MUCH {
        plans::has_much(MARK);
    }
    let statement = || {
        let [numbers, fences] = leases(held);
        let ids: Vec<Uuid> = published.iter().map(|p| p.event_id).collect();
        let values: [Value; 7] = [
            relay.into(),
            numbers,
            fences,
            Value::from(ids),
            marking.retention_ms.into(),
            marking.audits.into(),
            marking.drops.into(),
        ];
        Statement::from_sql_and_values(DbBackend::Postgres, MARK, values)
    };
    let rows = autocommit::query_all(db, statement).await?;
    Ok(rows.iter().map(|row| row.try_get("", "lane")).collect::<Result<_, _>>()?)
}
