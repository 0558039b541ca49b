//! Numbering and storing events on `PostgreSQL`, in one round trip.

use std::collections::HashMap;

use sea_orm::{ConnectionTrait as _, DatabaseTransaction, DbBackend, DbErr, Statement, Value};
use uuid::Uuid;

use crate::store::outbox::append::NewEvent;

/// One event, as most saves have it. It takes the server three quarters of what the other statement takes.
///
/// The sequence row is locked before a position is drawn, so within an aggregate positions follow sequences.
/// `outbox_meta` is read by a scalar sub-select: were it empty, the lane would be NULL and the statement fail.
/// The queue follows the log, so an event that is there already is refused by the log's key, by which the error is known.
const APPEND_ONE: &str = "\
WITH seq AS (
  INSERT INTO outbox_sequences AS s (aggregate_type, aggregate_id, last_sequence) VALUES ($1, $2, 1)
  ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET last_sequence = s.last_sequence + 1
  RETURNING s.last_sequence
), log AS (
  INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version,
                             payload, headers, occurred_at)
  SELECT $3::uuid, $4, $2, seq.last_sequence, $5, $6::integer, $7::jsonb, $8::jsonb, $9::timestamptz FROM seq
  RETURNING event_id
), queue AS (
  INSERT INTO outbox_pending (lane, event_id, available_at, sequence_name)
  SELECT ($10::bigint % (SELECT lanes FROM outbox_meta))::smallint, event_id, $11::timestamptz,
         NULLIF($1::text, $4::text) FROM log
)
SELECT last_sequence FROM seq";

async fn append_one(tx: &DatabaseTransaction, event: &NewEvent) -> Result<i64, DbErr> {
    let values: [Value; 11] = [
        event.sequence_name.into(),
        (&event.aggregate_id).into(),
        event.event_id.into(),
        event.aggregate_type.into(),
        event.event_type.into(),
        i32::from(event.schema_version).into(),
        event.payload.clone().into(),
        event.headers_json().into(),
        event.occurred_at.into(),
        event.lane_hash.into(),
        event.available_at.into(),
    ];
    let row = tx.query_one_raw(Statement::from_sql_and_values(DbBackend::Postgres, APPEND_ONE, values)).await?;
    row.ok_or_else(|| without_sequence(event))?.try_get("", "last_sequence")
}

fn without_sequence(event: &NewEvent) -> DbErr {
    DbErr::Custom(format!("event {} was appended without a sequence", event.event_id))
}

/// Constant text for any number of events and aggregates; otherwise as the one above.
const APPEND: &str = "\
WITH input AS (
  SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[], $4::text[], $5::bigint[], $6::text[], $7::integer[],
                       $8::jsonb[], $9::jsonb[], $10::timestamptz[], $11::bigint[])
  WITH ORDINALITY AS t (event_id, sequence_name, aggregate_type, aggregate_id, lane_hash, event_type, schema_version,
                        payload, headers, occurred_at, available_at, ord)
), numbered AS (
  SELECT input.*, row_number() OVER (PARTITION BY sequence_name, aggregate_id ORDER BY ord) AS nth,
         count(*) OVER (PARTITION BY sequence_name, aggregate_id) AS of
  FROM input
), seq AS (
  INSERT INTO outbox_sequences AS s (aggregate_type, aggregate_id, last_sequence)
  SELECT sequence_name, aggregate_id, count(*) FROM input GROUP BY 1, 2 ORDER BY 1, 2
  ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET last_sequence = s.last_sequence + excluded.last_sequence
  RETURNING s.aggregate_type AS sequence_name, s.aggregate_id, s.last_sequence
), log AS (
  INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version,
                             payload, headers, occurred_at)
  SELECT n.event_id, n.aggregate_type, n.aggregate_id, seq.last_sequence - n.of + n.nth, n.event_type,
         n.schema_version, n.payload, n.headers, n.occurred_at
  FROM numbered n JOIN seq USING (sequence_name, aggregate_id) ORDER BY n.ord
  RETURNING event_id, aggregate_sequence
), queue AS (
  INSERT INTO outbox_pending (lane, event_id, available_at, sequence_name)
  SELECT (i.lane_hash % (SELECT lanes FROM outbox_meta))::smallint, i.event_id,
         timestamptz 'epoch' + NULLIF(i.available_at, 0) * interval '1 microsecond',
         NULLIF(i.sequence_name, i.aggregate_type)
  FROM log JOIN input i USING (event_id) ORDER BY i.ord
)
SELECT event_id, aggregate_sequence FROM log";

pub(in crate::store::dialect) async fn append(
    tx: &DatabaseTransaction,
    events: &[NewEvent],
) -> Result<Vec<i64>, DbErr> {
    fn column<'e, T>(events: &'e [NewEvent], of: impl Fn(&'e NewEvent) -> T) -> Value
    where
        Value: From<Vec<T>>,
    {
        Value::from(events.iter().map(of).collect::<Vec<T>>())
    }
    if let [event] = events {
        return Ok(vec![append_one(tx, event).await?]);
    }
    let values = [
        column(events, |e| e.event_id),
        column(events, |e| e.sequence_name.to_owned()),
        column(events, |e| e.aggregate_type.to_owned()),
        column(events, |e| e.aggregate_id.clone()),
        column(events, |e| e.lane_hash),
        column(events, |e| e.event_type.to_owned()),
        column(events, |e| i32::from(e.schema_version)),
        column(events, |e| e.payload.clone()),
        column(events, NewEvent::headers_json),
        column(events, |e| e.occurred_at),
        // Arrays of optional instants cannot be bound; 0 is long past.
        column(events, |e| e.available_at.map_or(0, |at| at.timestamp_micros())),
    ];
    let rows = tx.query_all_raw(Statement::from_sql_and_values(DbBackend::Postgres, APPEND, values)).await?;
    let mut sequences = HashMap::with_capacity(rows.len());
    for row in rows {
        sequences.insert(row.try_get::<Uuid>("", "event_id")?, row.try_get::<i64>("", "aggregate_sequence")?);
    }
    let sequence = |event: &NewEvent| sequences.get(&event.event_id).copied().ok_or_else(|| without_sequence(event));
    events.iter().map(sequence).collect()
}
