//! Reads the queue of unpublished events.
//!
//! The table `outbox_pending` has the columns `event_id` and `lane`, and also:
//!
//! - `position`: only the order of scans.
//! - `held`: whether the event is parked.
//! - `in_feed`: whether the feed has the event, so that it waits only for the relay.

use sea_orm::{DatabaseConnection, DbErr, QueryResult, Statement};
use serde_json::json;
use uuid::Uuid;

use super::{
    payloads::{self, Page, PayloadColumns, PayloadRow},
    route::Route,
};
use crate::{
    db::{
        Decode as _, Dialect, Row as _, StoreError,
        autocommit::{self, Plan},
        dialect::{
            json_list,
            mysql::{BINARY, UUID, uuid_table},
        },
    },
    event::{Envelope, EventContext},
};

/// A pending row and its event, with any repair applied.
#[derive(Debug)]
pub(crate) struct PendingRow {
    pub(crate) lane: i16,
    pub(crate) position: i64,
    pub(crate) event_id: Uuid,
    pub(crate) event: Result<Envelope, CorruptEvent>,
    /// Whether a hold blocks the event. If so, its payload and headers may be empty.
    pub(crate) is_held: bool,
    /// The stored size of an event that was too large to be selected with its row.
    pub(crate) omitted_bytes: Option<usize>,
}

impl PayloadRow for PendingRow {
    fn event_mut(&mut self) -> Option<(&mut Envelope, Option<usize>)> {
        (!self.is_held).then_some((self.event.as_mut().ok()?, self.omitted_bytes))
    }

    fn set_corrupt(&mut self, problem: String) {
        self.event = Err(CorruptEvent { problem });
    }
}

/// An event whose log row is missing or cannot be decoded.
#[derive(Debug)]
pub(crate) struct CorruptEvent {
    pub(crate) problem: String,
}

/// The number of events in one pass from which reads and completions use the faster cached plans. PostgreSQL
/// then only ever caches plans for these statements while the queue and the log are large.
pub(crate) const LARGE_BACKLOG: usize = 10_000;

/// The parameters of [`scan`].
#[derive(Debug)]
pub(crate) struct ScanQuery {
    pub(crate) lanes: Vec<LaneRange>,
    /// Events that the relay already has.
    pub(crate) exclude: Vec<Uuid>,
    /// The maximum number of rows in total.
    pub(crate) limit: usize,
    /// The size in memory at which the result is truncated.
    pub(crate) max_bytes: usize,
    /// Reads the lanes one after another from their start, ignoring `after` and `depth`. Faster on a short queue.
    pub(crate) is_short: bool,
    /// See [`LARGE_BACKLOG`].
    pub(crate) has_large_backlog: bool,
}

/// The part of a lane that a scan covers.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LaneRange {
    pub(crate) lane: i16,
    /// The exclusive lower bound on positions.
    pub(crate) after: i64,
    /// The maximum number of rows to examine, including excluded ones.
    pub(crate) depth: i64,
}

/// The parameters of [`prefetch`].
#[derive(Debug)]
pub(crate) struct PrefetchQuery {
    pub(crate) lane: i16,
    pub(crate) sequence_name: String,
    pub(crate) sequence_id: String,
    /// The exclusive lower bound on sequence numbers.
    pub(crate) after: i64,
    pub(crate) limit: usize,
    /// The size in memory at which the result is truncated.
    pub(crate) max_bytes: usize,
    /// See [`LARGE_BACKLOG`].
    pub(crate) has_large_backlog: bool,
}

/// An event whose predecessor may still be pending.
#[derive(Clone, Debug)]
pub(crate) struct PredecessorCheck {
    pub(crate) event_id: Uuid,
    pub(crate) lane: i16,
    pub(crate) sequence_name: String,
    pub(crate) sequence_id: String,
    /// The predecessor's sequence number.
    pub(crate) predecessor: i64,
}

/// The condition that hold `h` belongs to the sequence of log row `e`.
pub(super) const SAME_SEQUENCE: &str = "h.sequence_name = e.sequence_name AND h.sequence_id = e.sequence_id";

/// The condition that hold `h` blocks event `e` of its sequence.
pub(super) const BLOCKS: &str = "e.aggregate_sequence >= h.aggregate_sequence
    AND NOT (h.state = 'releasing' AND e.aggregate_sequence <= h.released_through)";

const QUEUE_COLUMNS: &str = "q.lane, q.position, q.event_id";

/// Returns the select list that [`pending_row`] decodes, over pending row `p` and log row `e`.
fn columns(dialect: Dialect, repair: &str, is_held: &str, rows: usize, max_bytes: usize) -> String {
    let PayloadColumns { content, omitted } = PayloadColumns::new(dialect, repair, rows, max_bytes);
    let event_type = Route::Relay.event_type(repair);
    format!(
        "p.lane, p.position, p.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
         {event_type},
         COALESCE({repair}.schema_version, e.schema_version), {content},
         e.occurred_at, e.producer_id, e.sequence_name, e.sequence_id,
         {is_held}, {omitted}, e.schema_version AS stored_version"
    )
}

/// Returns the first unflagged rows of each lane, ordered by position.
///
/// One statement selects the rows. On PostgreSQL and SQLite, a scan that covers a whole lane therefore returns each
/// event with all of its pending predecessors that are not excluded. MariaDB does not guarantee this: it builds a
/// snapshot while transactions commit, so it can show a transaction without an earlier one that it waited for.
///
/// SQLite reads all lanes as one range from the lowest `after` and ignores `depth`.
pub(crate) async fn scan(db: &DatabaseConnection, query: &ScanQuery) -> Result<Page<PendingRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let plan = if query.is_short || query.has_large_backlog { Plan::Cached(db) } else { Plan::Custom(db) };
    let rows = autocommit::query_map(plan, || scan_statement(dialect, query), pending_row).await?;
    payloads::load(db, Route::Relay, rows, query.max_bytes).await
}

fn scan_statement(dialect: Dialect, query: &ScanQuery) -> Statement {
    let ranges = || query.lanes.iter();
    let limit = i64::try_from(query.limit).unwrap_or(i64::MAX);
    let short_depth = limit.saturating_add(i64::try_from(query.exclude.len()).unwrap_or(i64::MAX));
    let mut values = vec![dialect.list(ranges().map(|range| range.lane)), dialect.uuids(&query.exclude), limit.into()];
    // PostgreSQL estimates a bound `LIMIT` as a tenth of the table. Literal powers of two keep both the estimate and
    // the number of prepared statements small.
    let literal = |depth: i64| depth.clamp(1, 1 << 40).cast_unsigned().next_power_of_two();
    let queue = match dialect {
        Dialect::Postgres if query.is_short => format!(
            "SELECT {QUEUE_COLUMNS} FROM outbox_pending q
             WHERE q.lane = ANY ($1::smallint[]) AND NOT q.held ORDER BY q.lane, q.position LIMIT {}",
            literal(short_depth.max(256))
        ),
        Dialect::Postgres => {
            values.push(dialect.list(ranges().map(|range| range.after)));
            values.push(dialect.list(ranges().map(|range| range.depth)));
            format!(
                "SELECT p.* FROM unnest($1::smallint[], $4::bigint[], $5::bigint[]) AS l (lane, after, depth)
                 CROSS JOIN LATERAL (SELECT * FROM (
                   SELECT {QUEUE_COLUMNS} FROM outbox_pending q
                   WHERE q.lane = l.lane AND q.position > l.after AND NOT q.held ORDER BY q.position LIMIT {}
                 ) bounded LIMIT l.depth) p",
                literal(ranges().map(|range| range.depth).max().unwrap_or(0))
            )
        }
        Dialect::MySql if query.is_short => {
            values.push(short_depth.into());
            format!(
                "SELECT {QUEUE_COLUMNS} FROM JSON_TABLE($1, '$[*]' COLUMNS (lane smallint PATH '$')) l
                 STRAIGHT_JOIN outbox_pending q FORCE INDEX (outbox_pending_reading) ON q.lane = l.lane AND q.held = 0
                 ORDER BY q.lane, q.position LIMIT $4"
            )
        }
        // MariaDB has no lateral joins. Use a subquery per lane, padded to limit the number of prepared statements.
        Dialect::MySql => {
            let padding = std::iter::repeat(&LaneRange { lane: -1, after: 0, depth: 0 });
            let subqueries = ranges().chain(padding).take(query.lanes.len().next_power_of_two()).map(|range| {
                let [lane, after, depth] = [1, 2, 3].map(|offset| values.len() + offset);
                values.extend([range.lane.into(), range.after.into(), range.depth.into()]);
                format!(
                    "(SELECT {QUEUE_COLUMNS} FROM outbox_pending q FORCE INDEX (outbox_pending_reading)
                      WHERE lane = ${lane} AND held = 0 AND position > ${after} ORDER BY position LIMIT ${depth})"
                )
            });
            subqueries.collect::<Vec<_>>().join(" UNION ALL ")
        }
        // The unary plus disables the lane index, so that SQLite reads in primary key order.
        Dialect::Sqlite => {
            values.push(ranges().map(|range| range.after).min().unwrap_or(0).into());
            format!(
                "SELECT {QUEUE_COLUMNS} FROM outbox_pending q
                 WHERE NOT held AND position > $4 AND +lane IN (SELECT value FROM json_each($1))
                   AND event_id NOT IN (SELECT value FROM json_each($2))
                 ORDER BY position LIMIT $3"
            )
        }
    };
    dialect.statement(join_events(dialect, &queue, query), values)
}

/// Joins the rows of `queue` to their events, repairs and holds. Applies the exclusions in `$2` and the limit in `$3`.
fn join_events(dialect: Dialect, queue: &str, query: &ScanQuery) -> String {
    if dialect == Dialect::Postgres {
        // Sorting before the joins lets the server stream rows. `LIMIT 1` forces a lookup per row instead of a scan
        // of the log. Repairs and holds are only looked up if there are any.
        return format!(
            "SELECT {} FROM (
               SELECT * FROM ({queue}) head
               WHERE NOT EXISTS (SELECT 1 FROM unnest($2::uuid[]) AS known (event_id)
                                 WHERE known.event_id = head.event_id)
               ORDER BY head.position LIMIT $3) p
             LEFT JOIN LATERAL (SELECT * FROM outbox_events e WHERE e.event_id = p.event_id LIMIT 1) e ON true
             LEFT JOIN LATERAL (
               SELECT (SELECT r FROM outbox_repairs r WHERE r.event_id = p.event_id) AS repair,
                      EXISTS (SELECT 1 FROM outbox_holds h WHERE {SAME_SEQUENCE} AND {BLOCKS}) AS is_held
               WHERE (SELECT EXISTS (SELECT 1 FROM outbox_repairs) OR EXISTS (SELECT 1 FROM outbox_holds))) x ON true
             ORDER BY p.position",
            columns(dialect, "(x.repair)", "x.is_held IS TRUE", query.limit, query.max_bytes)
        );
    }
    let select = format!(
        "SELECT {} FROM ({queue}) p
         LEFT JOIN outbox_events e ON e.event_id = p.event_id
         LEFT JOIN outbox_repairs r ON r.event_id = p.event_id
         LEFT JOIN outbox_holds h ON {SAME_SEQUENCE} AND {BLOCKS}",
        columns(dialect, "r", "h.event_id IS NOT NULL", query.limit, query.max_bytes)
    );
    if dialect == Dialect::Sqlite {
        return format!("{select} ORDER BY p.position");
    }
    let known = uuid_table("$2");
    format!("{select} WHERE p.event_id NOT IN (SELECT j.event_id FROM {known} j) ORDER BY p.position LIMIT $3")
}

/// Returns the next pending events of one aggregate in sequence order. The cost is independent of the queue's length.
pub(crate) async fn prefetch(db: &DatabaseConnection, query: &PrefetchQuery) -> Result<Page<PendingRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let range = "FROM outbox_events WHERE sequence_name = $1 AND sequence_id = $2 AND aggregate_sequence > $3
                 ORDER BY aggregate_sequence LIMIT $4";
    let tables = if dialect == Dialect::Postgres {
        format!(
            "(SELECT * {range}) e
             CROSS JOIN LATERAL (SELECT * FROM outbox_pending p WHERE p.event_id = e.event_id LIMIT 1) p
             LEFT JOIN LATERAL (SELECT * FROM outbox_repairs r WHERE r.event_id = e.event_id LIMIT 1) r ON true"
        )
    } else {
        // The subquery is materialized, so it must not select payloads.
        let join = dialect.ordered_join();
        format!(
            "(SELECT event_id {range}) n {join} outbox_pending p ON p.event_id = n.event_id
             {join} outbox_events e ON e.event_id = n.event_id LEFT JOIN outbox_repairs r ON r.event_id = n.event_id"
        )
    };
    let sql = format!(
        "SELECT {} FROM {tables} LEFT JOIN outbox_holds h ON {SAME_SEQUENCE} AND {BLOCKS}
         WHERE p.lane = $5 AND NOT p.held ORDER BY e.aggregate_sequence",
        columns(dialect, "r", "h.event_id IS NOT NULL", query.limit, query.max_bytes)
    );
    let PrefetchQuery { sequence_name, sequence_id, .. } = query;
    let limit = i64::try_from(query.limit).unwrap_or(i64::MAX);
    let values = [sequence_name.into(), sequence_id.into(), query.after.into(), limit.into(), query.lane.into()];
    let plan = if query.has_large_backlog { Plan::Cached(db) } else { Plan::Custom(db) };
    let rows = autocommit::query_map(plan, || dialect.statement(&sql, values.clone()), pending_row).await?;
    payloads::load(db, Route::Relay, rows, query.max_bytes).await
}

/// Returns why a pending event cannot be decoded. Returns `None` if it can, or is missing from the log.
pub(super) async fn corruption(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<String>, StoreError> {
    const MAX_BYTES: usize = 1 << 20;
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT {} FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id
         LEFT JOIN outbox_repairs r ON r.event_id = p.event_id WHERE p.event_id = $1",
        columns(dialect, "r", "false", 1, MAX_BYTES)
    );
    let Some(row) = autocommit::query_one(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await? else {
        return Ok(None);
    };
    let rows = vec![pending_row(&row)?];
    let row = payloads::load(db, Route::Relay, rows, MAX_BYTES).await?.rows.pop();
    Ok(row.and_then(|row| row.event.err()).map(|event| event.problem))
}

/// Returns an `(event, predecessor)` pair for each checked event whose predecessor is pending.
pub(crate) async fn pending_predecessors(
    db: &DatabaseConnection,
    checks: &[PredecessorCheck],
) -> Result<Vec<(Uuid, Uuid)>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut pairs = Vec::new();
    // Larger chunks trigger PostgreSQL's JIT, which takes longer than the query.
    for checks in checks.chunks(512) {
        let rows = autocommit::query_all(Plan::Custom(db), || predecessor_statement(dialect, checks)).await?;
        pairs.extend(rows.decode::<(Uuid, Uuid)>()?);
    }
    Ok(pairs)
}

fn predecessor_statement(dialect: Dialect, checks: &[PredecessorCheck]) -> Statement {
    let sql = match dialect {
        // `LIMIT 1` forces a lookup per row instead of a scan of the log or the queue.
        Dialect::Postgres => "SELECT c.event_id, e.event_id
             FROM unnest($1::uuid[], $2::smallint[], $3::text[], $4::bigint[], $5::text[])
               AS c (event_id, lane, id, predecessor, name)
             CROSS JOIN LATERAL (
               SELECT event_id FROM outbox_events
               WHERE sequence_name = c.name AND sequence_id = c.id AND aggregate_sequence = c.predecessor LIMIT 1) e
             CROSS JOIN LATERAL (SELECT 1 FROM outbox_pending WHERE event_id = e.event_id AND lane = c.lane LIMIT 1) p"
            .into(),
        Dialect::MySql => format!(
            "SELECT c.event_id, e.event_id FROM JSON_TABLE($1, '$[*]' COLUMNS (
               event_id {UUID} PATH '$[0]', lane smallint PATH '$[1]', id varchar(255) {BINARY} PATH '$[2]',
               predecessor bigint PATH '$[3]', name varchar(64) {BINARY} PATH '$[4]')) c
             STRAIGHT_JOIN outbox_events e
               ON e.sequence_name = c.name AND e.sequence_id = c.id AND e.aggregate_sequence = c.predecessor
             STRAIGHT_JOIN outbox_pending p ON p.event_id = e.event_id AND p.lane = c.lane"
        ),
        Dialect::Sqlite => "SELECT c.value ->> 0, e.event_id FROM json_each($1) c
             CROSS JOIN outbox_events e ON e.sequence_name = c.value ->> 4 AND e.sequence_id = c.value ->> 2
               AND e.aggregate_sequence = c.value ->> 3
             CROSS JOIN outbox_pending p ON p.event_id = e.event_id AND p.lane = c.value ->> 1"
            .into(),
    };
    if dialect != Dialect::Postgres {
        let rows = checks.iter().map(|c| json!([c.event_id, c.lane, c.sequence_id, c.predecessor, c.sequence_name]));
        return dialect.statement(sql, [json_list(rows)]);
    }
    let values = [
        dialect.list(checks.iter().map(|check| check.event_id)),
        dialect.list(checks.iter().map(|check| check.lane)),
        dialect.list(checks.iter().map(|check| check.sequence_id.clone())),
        dialect.list(checks.iter().map(|check| check.predecessor)),
        dialect.list(checks.iter().map(|check| check.sequence_name.clone())),
    ];
    dialect.statement(sql, values)
}

/// Decodes a row that starts with [`columns`]. Uses column indexes because this is the relay's hot path.
pub(super) fn pending_row(row: &QueryResult) -> Result<PendingRow, StoreError> {
    let event_id = row.get(2)?;
    let event = envelope(row, event_id).map_err(|error| {
        let is_missing = matches!(row.get::<Option<String>>(6), Ok(None));
        CorruptEvent { problem: if is_missing { payloads::MISSING.into() } else { error.to_string() } }
    });
    Ok(PendingRow {
        lane: row.get(0)?,
        position: row.get(1)?,
        event_id,
        event,
        is_held: row.get(14)?,
        omitted_bytes: payloads::omitted_bytes(row, 15)?,
    })
}

/// Decodes columns 3 to 13 of [`columns`], and `stored_version`.
pub(super) fn envelope(row: &QueryResult, event_id: Uuid) -> Result<Envelope, DbErr> {
    let text = |index| row.get::<String>(index);
    let aggregate_type = text(3)?;
    let aggregate_id = text(4)?;
    let name = text(12)?;
    let id = text(13)?;
    let event_type = text(6)?;
    let mut envelope = Envelope {
        context: EventContext {
            event_id,
            producer_id: text(11)?,
            sequence_name: (name != aggregate_type).then_some(name),
            sequence_id: (id != aggregate_id).then_some(id),
            aggregate_type,
            aggregate_id,
            aggregate_sequence: row.get(5)?,
            occurred_at: row.get(10)?,
            headers: payloads::headers(row, 9, &event_type)?,
        },
        event_type,
        schema_version: payloads::schema_version(row, 7)?,
        payload: row.get(8)?,
    };
    payloads::repair_headers(&mut envelope, row)?;
    Ok(envelope)
}
