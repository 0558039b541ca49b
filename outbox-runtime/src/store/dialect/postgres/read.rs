//! Reading the queue on `PostgreSQL`.

use sea_orm::{DbBackend, Statement, Value};
use uuid::Uuid;

use crate::{db::plans, store::outbox::pending::LaneRead};

/// The events of some rows of the queue, but for those that are known.
///
/// Plans must not grow with the tables: a LIMIT that is a parameter is taken for a tenth of all rows, which ends in a scan of
/// the log, or in compiling for longer than running. So a bound is written out, of which there are few, and what a
/// subquery with LIMIT finds in the log is found by its index. Whether anything was ever repaired or is held is asked once, not for
/// each row. Only the queue's own columns are sorted; what is joined to them comes in their order, so the first rows are sent while
/// the others are looked up.
macro_rules! read {
    ($head:literal, $known:literal, $most:literal) => {
        concat!(
            "\
SELECT h.lane, h.position, h.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
       CASE (x.repair).kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END,
       COALESCE((x.repair).schema_version, e.schema_version), COALESCE((x.repair).payload, e.payload),
       e.headers, e.occurred_at, h.sequence_name, x.is_held IS TRUE,
       CASE WHEN h.available_at > clock_timestamp()
            THEN CAST(CEIL(EXTRACT(EPOCH FROM h.available_at - clock_timestamp()) * 1000) AS bigint) END
FROM (SELECT * FROM (",
            $head,
            "\
) head
  WHERE NOT EXISTS (SELECT 1 FROM unnest(",
            $known,
            "::uuid[]) AS known (event_id) WHERE known.event_id = head.event_id)
  ORDER BY head.position LIMIT ",
            $most,
            ") h
LEFT JOIN LATERAL (SELECT * FROM outbox_events i WHERE i.event_id = h.event_id LIMIT 1) e ON true
LEFT JOIN LATERAL (
  SELECT (SELECT i FROM outbox_repairs i WHERE i.event_id = h.event_id) AS repair,
         EXISTS (SELECT 1 FROM outbox_holds k
                 WHERE k.aggregate_type = COALESCE(h.sequence_name, e.aggregate_type) AND k.aggregate_id = e.aggregate_id
                 AND e.aggregate_sequence >= k.aggregate_sequence
                 AND NOT (k.state = 'releasing' AND e.aggregate_sequence <= k.released_through)) AS is_held
  WHERE (SELECT EXISTS (SELECT 1 FROM outbox_repairs) OR EXISTS (SELECT 1 FROM outbox_holds))
) x ON true
ORDER BY h.position"
        )
    };
}

const LANE_BY_LANE: &str = read!(
    "
  SELECT p.lane, p.position, p.event_id, p.sequence_name, p.available_at
  FROM unnest($1::smallint[], $2::bigint[], $3::bigint[]) AS l (lane, after, take)
  CROSS JOIN LATERAL (
    SELECT b.* FROM (
      SELECT q.lane, q.position, q.event_id, q.sequence_name, q.available_at FROM outbox_pending q
      WHERE q.lane = l.lane AND q.position > l.after AND NOT q.held ORDER BY q.position LIMIT BOUND
    ) b LIMIT l.take
  ) p
",
    "$4",
    "$5"
);

/// Where little waits the planner takes a small table for read as quickly as by its index, which it may be once, and not for each
/// lane: until the next vacuum the rows of all that was published are still there. In a large one the order and the low limit lead
/// it to the index, which has nothing of what is held. Lanes stand in one list: the planner takes it for ten and the general plan for
/// cheap. With a row for each run of lanes it planned anew for each read, which takes half a millisecond.
const AT_ONCE: &str = read!(
    "
  SELECT q.lane, q.position, q.event_id, q.sequence_name, q.available_at FROM outbox_pending q
  WHERE q.lane = ANY ($1::smallint[]) AND NOT q.held ORDER BY q.lane, q.position LIMIT BOUND
",
    "$2",
    "$3"
);

pub(in crate::store::dialect) fn read(lanes: &[LaneRead], known: &[Uuid], most: i64, is_short: bool) -> Statement {
    let bound = |rows: i64| u64::try_from(rows).unwrap_or(0).clamp(1, 1 << 40).next_power_of_two().to_string();
    let numbers = Value::from(lanes.iter().map(|lane| lane.number).collect::<Vec<i16>>());
    let known_ids = Value::from(known.to_vec());
    if is_short {
        // With one text for most of them it is planned less often.
        let bound = bound(most.saturating_add(i64::try_from(known.len()).unwrap_or(i64::MAX)).max(256));
        let values = [numbers, known_ids, most.into()];
        return Statement::from_sql_and_values(DbBackend::Postgres, AT_ONCE.replace("BOUND", &bound), values);
    }
    let values = [
        numbers,
        Value::from(lanes.iter().map(|lane| lane.after).collect::<Vec<i64>>()),
        Value::from(lanes.iter().map(|lane| lane.take).collect::<Vec<i64>>()),
        known_ids,
        most.into(),
    ];
    let bound = bound(lanes.iter().map(|lane| lane.take).max().unwrap_or(0));
    let text = LANE_BY_LANE.replace("BOUND", &bound);
    plans::has_much(&text);
    Statement::from_sql_and_values(DbBackend::Postgres, text, values)
}
