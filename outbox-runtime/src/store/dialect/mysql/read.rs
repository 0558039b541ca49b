//! Reading the queue on `MariaDB`.

use sea_orm::{DbBackend, Statement, Value};
use serde_json::json;
use uuid::Uuid;

use super::{list, uuids};
use crate::store::outbox::pending::LaneRead;

const HEAD: &str = "(SELECT lane, position, event_id, sequence_name, available_at \
    FROM outbox_pending FORCE INDEX (outbox_pending_reading) \
    WHERE lane = ? AND held = 0 AND position > ? ORDER BY position LIMIT ?)";

/// Where little waits: a sub-select for each lane costs far more than what it finds.
const AT_ONCE: &str = "SELECT q.lane, q.position, q.event_id, q.sequence_name, q.available_at \
    FROM JSON_TABLE(?, '$[*]' COLUMNS (lane smallint PATH '$')) l \
    STRAIGHT_JOIN outbox_pending q FORCE INDEX (outbox_pending_reading) ON q.lane = l.lane AND q.held = 0 \
    ORDER BY q.lane, q.position LIMIT ?";

const READ_OPEN: &str = "SELECT h.lane, h.position, h.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, \
      CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END, COALESCE(r.schema_version, e.schema_version), \
      COALESCE(r.payload, e.payload), e.headers, e.occurred_at, h.sequence_name, k.event_id IS NOT NULL, \
      CASE WHEN h.available_at > UTC_TIMESTAMP(6) \
        THEN CAST(CEIL(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), h.available_at) / 1000) AS SIGNED) END FROM (";

const READ_CLOSE: &str = concat!(
    ") h LEFT JOIN outbox_events e ON e.event_id = h.event_id LEFT JOIN outbox_repairs r ON r.event_id = h.event_id \
     LEFT JOIN outbox_holds k \
       ON k.aggregate_type = COALESCE(h.sequence_name, e.aggregate_type) AND k.aggregate_id = e.aggregate_id \
       AND e.aggregate_sequence >= k.aggregate_sequence \
       AND NOT (k.state = 'releasing' AND e.aggregate_sequence <= k.released_through) \
     WHERE h.event_id NOT IN (SELECT j.event_id FROM JSON_TABLE(?, '$[*]' COLUMNS (event_id ",
    uuid!(),
    " PATH '$')) j) ORDER BY h.position LIMIT ?"
);

/// A lateral join would be the form; `MariaDB` has none. So there is one sub-select per lane, and lanes that do not
/// exist up to the next power of two, so that few texts are prepared.
pub(in crate::store::dialect) fn read(lanes: &[LaneRead], known: &[Uuid], most: i64, is_short: bool) -> Statement {
    if is_short {
        let numbers = list(lanes.iter().map(|lane| json!(lane.number)));
        let bound = most.saturating_add(i64::try_from(known.len()).unwrap_or(i64::MAX));
        let sql = [READ_OPEN, AT_ONCE, READ_CLOSE].concat();
        return Statement::from_sql_and_values(
            DbBackend::MySql,
            sql,
            [numbers, bound.into(), uuids(known), most.into()],
        );
    }
    let places = lanes.len().next_power_of_two();
    let sql = [READ_OPEN, &vec![HEAD; places].join(" UNION ALL "), READ_CLOSE].concat();
    let nowhere = LaneRead { number: -1, after: 0, take: 0 };
    let padded = lanes.iter().chain(std::iter::repeat(&nowhere)).take(places);
    let mut values: Vec<Value> =
        padded.flat_map(|lane| [lane.number.into(), lane.after.into(), lane.take.into()]).collect();
    values.extend([uuids(known), most.into()]);
    Statement::from_sql_and_values(DbBackend::MySql, sql, values)
}
