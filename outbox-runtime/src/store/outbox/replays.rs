//! Replay leases and checkpoints, and the queries that read the log for a replay.
//!
//! A replay scans the log by sequence name, sequence ID and number. A sequence that has pending events is *deferred*:
//! its next position is stored in `outbox_replay_deferred` and revisited in later passes.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, FromQueryResult, QueryResult, Statement, Value};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    completion::LATE_AFTER_MS,
    names,
    payloads::{self, Page, PayloadColumns, PayloadRow},
    pending::{SAME_SEQUENCE, envelope},
};
use crate::{
    db::{
        Dialect, StoreError, TxError,
        autocommit::{self, Plan},
        begin,
        dialect::millis,
        read_committed,
    },
    event::Envelope,
};

/// How long an event may keep failing before a replay stops waiting for it.
///
/// By default, a rejected event is quarantined after 254 seconds. One that fails for longer may be retried forever.
const STALLED_AFTER: Duration = Duration::from_mins(5);

/// The events that a replay sends, and their destination. Stored as JSON in `outbox_replays.selection`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplaySpec {
    pub(crate) aggregate_type: Option<String>,
    /// The name that `aggregate_type` [resolves](resolve) to.
    pub(crate) sequence_name: Option<String>,
    pub(crate) sequence_id: Option<String>,
    pub(crate) first_sequence: Option<i64>,
    pub(crate) last_sequence: Option<i64>,
    /// Sequence IDs with a first and last number. If there are any, only their events are selected.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) ranges: Vec<(String, i64, i64)>,
    pub(crate) event_type: Option<String>,
    pub(crate) recorded_from: Option<DateTime<Utc>>,
    pub(crate) recorded_until: Option<DateTime<Utc>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) published_from: Option<DateTime<Utc>>,
    /// The name of the target, or `None` for a publisher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<String>,
    /// Whether a publisher receives the events as a redelivery instead of as history.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_redelivery: bool,
    /// The only consumer that processes the published events.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recipient: Option<String>,
    /// The number of other logs that a rebuild reads. Each stores its own progress under the same replay ID.
    #[serde(default)]
    pub(crate) other_logs: usize,
}

impl ReplaySpec {
    /// Returns `AND` conditions on the sequence name and ID of `table`.
    fn sequence_filter(&self, params: &mut Params, table: &str) -> String {
        [
            params.and(&format!("{table}.sequence_name ="), self.sequence_name.as_deref()),
            params.and(&format!("{table}.sequence_id ="), self.sequence_id.as_deref()),
        ]
        .concat()
    }

    /// Returns `AND` conditions on the number, type and time of the event `e`.
    fn event_filter(&self, params: &mut Params, dialect: Dialect) -> String {
        [
            params.and("e.aggregate_sequence >=", self.first_sequence),
            params.and("e.aggregate_sequence <=", self.last_sequence),
            params.and("e.event_type =", self.event_type.as_deref()),
            params.and("e.recorded_at >=", self.recorded_from.map(|at| dialect.timestamp(at))),
            params.and("e.recorded_at <", self.recorded_until.map(|at| dialect.timestamp(at))),
            self.publication_filter(params, dialect),
            self.range_filter(params),
        ]
        .concat()
    }

    /// Returns `AND` conditions that the event `e` is in one of the ranges.
    fn range_filter(&self, params: &mut Params) -> String {
        if self.ranges.is_empty() {
            return String::new();
        }
        let (mut ids, mut conditions) = (Vec::new(), Vec::new());
        for (id, first, last) in &self.ranges {
            let (id, first, last) = (params.bind(id.as_str()), params.bind(*first), params.bind(*last));
            conditions.push(format!("e.sequence_id = {id} AND e.aggregate_sequence BETWEEN {first} AND {last}"));
            ids.push(id);
        }
        // The redundant list lets every database seek to the sequences.
        format!(" AND e.sequence_id IN ({}) AND ({})", ids.join(", "), conditions.join(" OR "))
    }

    /// Returns `AND` conditions on the publication of the event `e`, which is either recorded or close to its save.
    fn publication_filter(&self, params: &mut Params, dialect: Dialect) -> String {
        let Some(from) = self.published_from else { return String::new() };
        let earliest_save = from.checked_sub_signed(TimeDelta::milliseconds(LATE_AFTER_MS)).unwrap_or(from);
        let (saved, published) = (params.bind(dialect.timestamp(earliest_save)), params.bind(dialect.timestamp(from)));
        format!(
            " AND (e.recorded_at >= {saved}
                OR (SELECT u.published_at FROM outbox_published u WHERE u.event_id = e.event_id) >= {published})
              AND (SELECT 1 FROM outbox_pending w WHERE w.event_id = e.event_id) IS NULL"
        )
    }
}

/// The position of an event in replay order. The default precedes all events.
#[derive(Clone, Debug, Default, PartialEq, Eq, FromQueryResult)]
pub(crate) struct LogPosition {
    pub(crate) sequence_name: String,
    pub(crate) sequence_id: String,
    #[sea_orm(from_alias = "aggregate_sequence")]
    pub(crate) sequence: i64,
}

impl LogPosition {
    pub(crate) fn is_same_sequence(&self, other: &Self) -> bool {
        self.sequence_name == other.sequence_name && self.sequence_id == other.sequence_id
    }

    fn values(&self) -> [Value; 3] {
        [self.sequence_name.as_str().into(), self.sequence_id.as_str().into(), self.sequence.into()]
    }
}

/// The progress of a replay that this process has leased.
#[derive(Clone, Debug, Default)]
pub(crate) struct Checkpoint {
    pub(crate) id: Uuid,
    /// Incremented by every [`claim`], so that a previous owner can no longer write.
    fence: i64,
    pub(crate) spec: ReplaySpec,
    /// The last position that the initial scan has processed.
    pub(crate) cursor: LogPosition,
    /// 0 during the initial scan. Later passes revisit deferred sequences.
    pub(crate) pass: i64,
    pub(crate) sent: i64,
    pub(crate) undecodable: i64,
    pub(crate) rejected: i64,
    /// Written and cleared by [`save`].
    pub(crate) deferrals: Vec<DeferralChange>,
}

/// An unsaved change to the set of deferred sequences.
#[derive(Clone, Debug)]
pub(crate) enum DeferralChange {
    /// The sequence resumes at this position.
    Set(LogPosition),
    /// The sequence is finished.
    Remove(LogPosition),
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum ReplayState {
    Running,
    Done,
    Stopped,
    Failed,
}

impl ReplayState {
    fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Done => "done",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
        }
    }
}

/// The reason that a replay could not be claimed.
#[derive(Clone, Debug)]
pub(crate) enum ClaimError {
    NotFound,
    Done(Box<ReplaySpec>),
    /// The current owner's lease has not expired.
    Running,
}

/// Sets the sequence name of `spec`. The name is stored with the replay, because cleanup may delete the events that
/// link it to the aggregate type.
pub(crate) async fn resolve(db: &DatabaseConnection, mut spec: ReplaySpec) -> Result<ReplaySpec, StoreError> {
    if let Some(aggregate_type) = &spec.aggregate_type {
        spec.sequence_name = Some(names::resolve(db, aggregate_type, spec.sequence_id.as_deref()).await?);
    }
    Ok(spec)
}

/// Creates and leases a replay of the events recorded up to now, by the database clock.
pub(crate) async fn insert(
    db: &DatabaseConnection,
    id: Uuid,
    spec: ReplaySpec,
    lease: Duration,
) -> Result<Checkpoint, StoreError> {
    let dialect = Dialect::of(db)?;
    let cursor = LogPosition::default();
    let json = serde_json::to_string(&spec).map_err(|error| DbErr::Json(error.to_string()))?;
    let (now, ttl) = (dialect.now(), dialect.interval("$6"));
    let sql = format!(
        "INSERT INTO outbox_replays
           (replay_id, selection, bound, cursor_name, cursor_id, cursor_sequence, state, fence, heartbeat_until)
         VALUES ($1, $2, {now}, $3, $4, $5, 'running', 1, {now} + {ttl})"
    );
    let [sequence_name, sequence_id, sequence] = cursor.values();
    let values = [dialect.uuid(id), json.into(), sequence_name, sequence_id, sequence, millis(lease).into()];
    autocommit::execute(db, &dialect.statement(sql, values)).await?;
    Ok(Checkpoint { id, fence: 1, spec, cursor, pass: 0, sent: 0, undecodable: 0, rejected: 0, deferrals: Vec::new() })
}

/// Leases a replay that has stopped or failed, or whose lease has expired.
pub(crate) async fn claim(
    db: &DatabaseConnection,
    id: Uuid,
    lease: Duration,
) -> Result<Result<Checkpoint, ClaimError>, StoreError> {
    let dialect = Dialect::of(db)?;
    let (now, ttl) = (dialect.now(), dialect.interval("$1"));
    let update = format!(
        "UPDATE outbox_replays SET fence = fence + 1, state = 'running', heartbeat_until = {now} + {ttl}
         WHERE (state IN ('stopped', 'failed') OR state = 'running' AND heartbeat_until <= {now}) AND replay_id = $2"
    );
    let select = "\
        SELECT selection, cursor_name, cursor_id, cursor_sequence, state, fence, pass, sent, undecodable, rejected
        FROM outbox_replays WHERE replay_id = $1";
    let tx = begin(db, read_committed(db)).await?;
    let updated = tx.execute_raw(dialect.statement(update, [millis(lease).into(), dialect.uuid(id)])).await?;
    let row = tx.query_one_raw(dialect.statement(select, [dialect.uuid(id)])).await?;
    tx.commit().await.map_err(TxError::from_commit)?;

    let Some(row) = row else { return Ok(Err(ClaimError::NotFound)) };
    let json: String = row.try_get("", "selection")?;
    let spec = serde_json::from_str(&json)
        .map_err(|error| StoreError::Corrupt { table: "outbox_replays", found: format!("selection: {error}") })?;
    if updated.rows_affected() == 0 {
        let is_done = row.try_get::<String>("", "state")? == ReplayState::Done.as_str();
        return Ok(Err(if is_done { ClaimError::Done(Box::new(spec)) } else { ClaimError::Running }));
    }
    Ok(Ok(Checkpoint {
        id,
        fence: row.try_get("", "fence")?,
        spec,
        cursor: LogPosition {
            sequence_name: row.try_get("", "cursor_name")?,
            sequence_id: row.try_get("", "cursor_id")?,
            sequence: row.try_get("", "cursor_sequence")?,
        },
        pass: row.try_get("", "pass")?,
        sent: row.try_get("", "sent")?,
        undecodable: row.try_get("", "undecodable")?,
        rejected: row.try_get("", "rejected")?,
        deferrals: Vec::new(),
    }))
}

/// Writes the checkpoint and renews the lease in one transaction.
///
/// Returns `false` and writes nothing if another owner has claimed the replay.
pub(crate) async fn save(
    db: &DatabaseConnection,
    checkpoint: &mut Checkpoint,
    state: ReplayState,
    lease: Duration,
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let id = dialect.uuid(checkpoint.id);
    let (now, ttl) = (dialect.now(), dialect.interval("$9"));
    let sql = format!(
        "UPDATE outbox_replays SET cursor_name = $1, cursor_id = $2, cursor_sequence = $3, pass = $4, sent = $5,
           undecodable = $6, rejected = $7, state = $8, heartbeat_until = {now} + {ttl}
         WHERE replay_id = $10 AND fence = $11"
    );
    let values = checkpoint.cursor.values().into_iter().chain([
        checkpoint.pass.into(),
        checkpoint.sent.into(),
        checkpoint.undecodable.into(),
        checkpoint.rejected.into(),
        state.as_str().into(),
        millis(lease).into(),
        id.clone(),
        checkpoint.fence.into(),
    ]);
    let update = dialect.statement(sql, values);
    let tx = begin(db, read_committed(db)).await?;
    if tx.execute_raw(update).await?.rows_affected() == 0 {
        tx.rollback().await?;
        return Ok(false);
    }
    for change in &checkpoint.deferrals {
        let (DeferralChange::Set(position) | DeferralChange::Remove(position)) = change;
        let [sequence_name, sequence_id, sequence] = position.values();
        let sql = "DELETE FROM outbox_replay_deferred
                   WHERE replay_id = $1 AND sequence_name = $2 AND sequence_id = $3";
        tx.execute_raw(dialect.statement(sql, [id.clone(), sequence_name.clone(), sequence_id.clone()])).await?;
        if matches!(change, DeferralChange::Set(_)) {
            let sql = "INSERT INTO outbox_replay_deferred (replay_id, sequence_name, sequence_id, aggregate_sequence)
                       VALUES ($1, $2, $3, $4)";
            tx.execute_raw(dialect.statement(sql, [id.clone(), sequence_name, sequence_id, sequence])).await?;
        }
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    checkpoint.deferrals.clear();
    Ok(true)
}

/// Moves the replay's time bound to the newest committed event, regardless of the clock.
///
/// Returns `false` if another owner has claimed the replay.
pub(crate) async fn refresh_bound(db: &DatabaseConnection, checkpoint: &Checkpoint) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "UPDATE outbox_replays SET bound = COALESCE((SELECT MAX(recorded_at) FROM outbox_events), bound)
               WHERE replay_id = $1 AND fence = $2";
    let statement = dialect.statement(sql, [dialect.uuid(checkpoint.id), checkpoint.fence.into()]);
    // At MariaDB's default isolation level the subquery locks the end of the log, so it would wait for open appends
    // and block new ones.
    let tx = begin(db, read_committed(db)).await?;
    // An unchanged row counts too, because sqlx configures MySQL to report matched rows.
    let is_owner = tx.execute_raw(statement).await?.rows_affected() > 0;
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(is_owner)
}

/// Returns the next position of up to `limit` deferred sequences that follow the sequence of `after`.
pub(crate) async fn list_deferred(
    db: &DatabaseConnection,
    id: Uuid,
    after: &LogPosition,
    limit: i64,
) -> Result<Vec<LogPosition>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT sequence_name, sequence_id, aggregate_sequence FROM outbox_replay_deferred
               WHERE replay_id = $1 AND (sequence_name, sequence_id) > ($2, $3)
               ORDER BY sequence_name, sequence_id LIMIT $4";
    let [sequence_name, sequence_id, _] = after.values();
    let statement = dialect.statement(sql, [dialect.uuid(id), sequence_name, sequence_id, limit.into()]);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    Ok(rows.iter().map(|row| LogPosition::from_query_result(row, "")).collect::<Result<_, _>>()?)
}

/// Counts the events in the log that match `spec`.
pub(crate) async fn count_events(db: &DatabaseConnection, spec: &ReplaySpec) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params::new([]);
    let (sequences, events) = (spec.sequence_filter(&mut params, "e"), spec.event_filter(&mut params, dialect));
    let sql = format!("SELECT count(e.event_id) AS event_count FROM outbox_events e WHERE true {sequences} {events}");
    let row = autocommit::query_one(db, &params.into_statement(dialect, sql)).await?.ok_or(StoreError::NotMigrated)?;
    Ok(u64::try_from(row.try_get::<i64>("", "event_count")?).unwrap_or(0))
}

/// An event read from the log, with any repair applied.
#[derive(Debug)]
pub(crate) struct LogRow {
    pub(crate) event_id: Uuid,
    /// An error if the row cannot be decoded. The other fields still identify the event.
    pub(crate) event: Result<Envelope, DbErr>,
    pub(crate) is_pending: bool,
    /// Whether this event or an earlier one of its sequence is quarantined, or has been failing for
    /// [`STALLED_AFTER`]. A failing event does not count while its retry is due, as it is after a repair.
    pub(crate) is_held: bool,
    pub(crate) position: LogPosition,
    pub(crate) producer_id: String,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) event_type: String,
    pub(crate) schema_version: i32,
    omitted_bytes: Option<usize>,
}

impl PayloadRow for LogRow {
    /// A pending event is not sent, so its payload is not loaded.
    fn event_mut(&mut self) -> Option<(&mut Envelope, Option<usize>)> {
        (!self.is_pending).then_some((self.event.as_mut().ok()?, self.omitted_bytes))
    }

    fn set_corrupt(&mut self, problem: String) {
        self.event = Err(DbErr::Type(problem));
    }
}

impl LogRow {
    fn decode(dialect: Dialect, row: &QueryResult) -> Result<Self, StoreError> {
        let event_id = dialect.get_uuid(row, "event_id")?;
        Ok(Self {
            event_id,
            event: envelope(dialect, row, event_id),
            is_pending: row.try_get("", "is_pending")?,
            is_held: row.try_get("", "is_held")?,
            position: LogPosition::from_query_result(row, "")?,
            producer_id: row.try_get("", "producer_id")?,
            aggregate_type: row.try_get("", "aggregate_type")?,
            aggregate_id: row.try_get("", "aggregate_id")?,
            event_type: row.try_get("", "event_type")?,
            schema_version: row.try_get("", "schema_version")?,
            omitted_bytes: payloads::omitted_bytes(row, 14)?,
        })
    }
}

/// The part of the log that [`read`] covers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadScope {
    /// All selected sequences.
    All,
    /// Only the sequence of the starting position.
    Sequence,
    /// Like `Sequence`, but ignores the replay's time bound, because a later event in another log is within its own.
    Predecessors,
}

/// Returns up to `limit` of the replay's events that follow `after`, in replay order. The page is truncated once its
/// events take `max_bytes` of memory.
pub(crate) async fn read(
    db: &DatabaseConnection,
    checkpoint: &Checkpoint,
    after: &LogPosition,
    scope: ReadScope,
    limit: u16,
    max_bytes: usize,
) -> Result<Page<LogRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params::new([]);
    let (sequence_name, sequence_id) = match scope {
        ReadScope::All => (checkpoint.spec.sequence_name.as_deref(), checkpoint.spec.sequence_id.as_deref()),
        ReadScope::Sequence | ReadScope::Predecessors => {
            (Some(after.sequence_name.as_str()), Some(after.sequence_id.as_str()))
        }
    };
    let range = range_condition(dialect, &mut params, sequence_name, sequence_id, after);
    let events = checkpoint.spec.event_filter(&mut params, dialect);
    let (now, stalled_after) = (dialect.now(), dialect.interval(&params.bind(millis(STALLED_AFTER))));
    let PayloadColumns { content, omitted } = PayloadColumns::new(dialect, "r", limit.into(), max_bytes);
    let bound = if matches!(scope, ReadScope::Predecessors) {
        String::new()
    } else {
        let id = params.bind(dialect.uuid(checkpoint.id));
        format!("e.recorded_at <= (SELECT bound FROM outbox_replays WHERE replay_id = {id}) AND")
    };
    let limit = params.bind(i64::from(limit));
    // Without the hint, MariaDB may seek by name only, and so read all earlier pages again.
    let index = if dialect == Dialect::MySql { "FORCE INDEX (outbox_events_sequence)" } else { "" };
    // `envelope` reads columns by index. The zeros take the place of two columns that only pending rows have.
    let sql = format!(
        "SELECT 0, 0, e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
           CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END AS event_type,
           COALESCE(r.schema_version, e.schema_version) AS schema_version, {content}, e.occurred_at,
           e.producer_id, e.sequence_name, e.sequence_id, {omitted}, p.event_id IS NOT NULL AS is_pending,
           EXISTS (
             SELECT 1 FROM outbox_holds h
             WHERE {SAME_SEQUENCE} AND h.aggregate_sequence <= e.aggregate_sequence
               AND (h.state = 'quarantined'
                 OR h.state = 'retrying' AND h.since <= {now} - {stalled_after} AND h.retry_at > {now})
           ) AS is_held, e.schema_version AS stored_version
         FROM outbox_events e {index}
         LEFT JOIN outbox_pending p ON p.event_id = e.event_id
         LEFT JOIN outbox_repairs r ON r.event_id = e.event_id
         WHERE {bound} {range} {events}
         ORDER BY e.sequence_name, e.sequence_id, e.aggregate_sequence LIMIT {limit}"
    );
    let statement = params.into_statement(dialect, sql);
    let rows =
        autocommit::query_map(Plan::Custom(db), || statement.clone(), |row| LogRow::decode(dialect, row)).await?;
    payloads::load(db, rows, max_bytes).await
}

/// Returns the condition that event `e` follows `after` and has the sequence `name` and `id`, if given.
fn range_condition(
    dialect: Dialect,
    params: &mut Params,
    name: Option<&str>,
    id: Option<&str>,
    after: &LogPosition,
) -> String {
    let number = params.bind(after.sequence);
    let mut expanded = format!("e.aggregate_sequence > {number}");
    let (mut columns, mut values, mut filter) = ("e.aggregate_sequence".to_owned(), number, String::new());
    let key = [("e.sequence_id", id, &after.sequence_id), ("e.sequence_name", name, &after.sequence_name)];
    for (column, selected, value) in key {
        filter.push_str(&params.and(&format!("{column} ="), selected));
        // If a column with a fixed value were also compared, PostgreSQL would start every page at its first row.
        if selected.is_none() {
            let value = params.bind(value.as_str());
            expanded = format!("({column} > {value} OR {column} = {value} AND {expanded})");
            (columns, values) = (format!("{column}, {columns}"), format!("{value}, {values}"));
        }
    }
    // MariaDB cannot seek in an index with a row comparison.
    if dialect == Dialect::MySql {
        format!("{expanded} {filter}")
    } else {
        format!("({columns}) > ({values}) {filter}")
    }
}

/// The log rows `e` of the sequence `s`.
const EVENTS_OF_SEQUENCE: &str =
    "outbox_events e WHERE e.sequence_name = s.sequence_name AND e.sequence_id = s.sequence_id";

/// Returns whether an event was appended at `position` and is no longer in the log.
pub(crate) async fn is_missing(db: &DatabaseConnection, position: &LogPosition) -> Result<bool, StoreError> {
    let sql = format!(
        "SELECT s.last_sequence FROM outbox_sequences s
         WHERE s.sequence_name = $1 AND s.sequence_id = $2 AND s.last_sequence >= $3
           AND NOT EXISTS (SELECT 1 FROM {EVENTS_OF_SEQUENCE} AND e.aggregate_sequence = $3)"
    );
    let statement = Dialect::of(db)?.statement(sql, position.values());
    Ok(autocommit::query_one(db, &statement).await?.is_some())
}

/// A sequence whose first selected event is no longer in the log.
#[derive(Debug, FromQueryResult)]
pub(crate) struct HistoryGap {
    pub(crate) sequence_name: String,
    pub(crate) sequence_id: String,
    /// The next number that remains in the log, if any.
    pub(crate) first_found: Option<i64>,
    /// `None` if the gap was found without reading the sequence's row.
    pub(crate) producer_id: Option<String>,
}

/// Returns the first `limit` gaps among the selected sequences that follow the sequence of `after`.
pub(crate) async fn find_history_gaps(
    db: &DatabaseConnection,
    spec: &ReplaySpec,
    after: &LogPosition,
    limit: usize,
) -> Result<Vec<HistoryGap>, StoreError> {
    let dialect = Dialect::of(db)?;
    let [name, id, _] = after.values();
    let mut params = Params::new([name, id, spec.first_sequence.unwrap_or(1).into()]);
    let sequences = spec.sequence_filter(&mut params, "s");
    // Unlike `NOT EXISTS`, a scalar subquery is one index lookup per sequence regardless of the statistics.
    let sql = format!(
        "SELECT s.sequence_name, s.sequence_id,
           (SELECT MIN(e.aggregate_sequence) FROM {EVENTS_OF_SEQUENCE} AND e.aggregate_sequence > $3) AS first_found,
           s.producer_id
         FROM outbox_sequences s
         WHERE (s.sequence_name, s.sequence_id) > ($1, $2) AND s.last_sequence >= $3 {sequences}
           AND (SELECT 1 FROM {EVENTS_OF_SEQUENCE} AND e.aggregate_sequence = $3) IS NULL
         ORDER BY s.sequence_name, s.sequence_id LIMIT {limit}"
    );
    let statement = params.into_statement(dialect, sql);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    Ok(rows.iter().map(|row| HistoryGap::from_query_result(row, "")).collect::<Result<_, _>>()?)
}

/// The parameters of a statement with a variable number of conditions.
struct Params(Vec<Value>);

impl Params {
    /// Binds `values` to `$1`, `$2` and so on.
    fn new<const N: usize>(values: [Value; N]) -> Self {
        Self(values.into())
    }

    /// Binds `value` and returns its placeholder.
    fn bind(&mut self, value: impl Into<Value>) -> String {
        self.0.push(value.into());
        format!("${}", self.0.len())
    }

    /// Returns `AND {comparison} $n`, or an empty string if `value` is `None`.
    fn and(&mut self, comparison: &str, value: Option<impl Into<Value>>) -> String {
        value.map_or_else(String::new, |value| format!(" AND {comparison} {}", self.bind(value)))
    }

    fn into_statement(self, dialect: Dialect, sql: String) -> Statement {
        dialect.statement(sql, self.0)
    }
}
