//! Replay leases and checkpoints, and the queries that read the log for a replay.
//!
//! A replay scans the log by aggregate type, aggregate ID and sequence. An aggregate that cannot be finished yet is
//! *deferred*: its next position is stored in `outbox_replay_deferred` and revisited in later passes.
//!
//! An aggregate renamed with `formerly` keeps its `outbox_sequences` row under the old type, while its events may have
//! either type. The tables do not link the two, so the gap checks try every aggregate type in the log.

use std::time::Duration;

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbErr, FromQueryResult, QueryResult, Statement, Value};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::pending::envelope;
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
    pub(crate) aggregate_id: Option<String>,
    pub(crate) first_sequence: Option<i64>,
    pub(crate) last_sequence: Option<i64>,
    pub(crate) event_type: Option<String>,
    pub(crate) recorded_from: Option<DateTime<Utc>>,
    pub(crate) recorded_until: Option<DateTime<Utc>>,
    /// The name of the target, or `None` for a publisher.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) target: Option<String>,
}

impl ReplaySpec {
    /// Returns `AND` conditions on the aggregate type and ID of `table`.
    fn aggregate_filter(&self, params: &mut Params, table: &str) -> String {
        [
            params.and(&format!("{table}.aggregate_type ="), self.aggregate_type.as_deref()),
            params.and(&format!("{table}.aggregate_id ="), self.aggregate_id.as_deref()),
        ]
        .concat()
    }

    /// Returns `AND` conditions on the sequence, type and time of the event `e`.
    fn event_filter(&self, params: &mut Params, dialect: Dialect) -> String {
        [
            params.and("e.aggregate_sequence >=", self.first_sequence),
            params.and("e.aggregate_sequence <=", self.last_sequence),
            params.and("e.event_type =", self.event_type.as_deref()),
            params.and("e.recorded_at >=", self.recorded_from.map(|at| dialect.timestamp(at))),
            params.and("e.recorded_at <", self.recorded_until.map(|at| dialect.timestamp(at))),
        ]
        .concat()
    }
}

/// The position of an event in replay order. The default precedes all events.
#[derive(Clone, Debug, Default, PartialEq, Eq, FromQueryResult)]
pub(crate) struct LogPosition {
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    #[sea_orm(from_alias = "aggregate_sequence")]
    pub(crate) sequence: i64,
}

impl LogPosition {
    pub(crate) fn is_same_aggregate(&self, other: &Self) -> bool {
        self.aggregate_type == other.aggregate_type && self.aggregate_id == other.aggregate_id
    }

    fn values(&self) -> [Value; 3] {
        [self.aggregate_type.as_str().into(), self.aggregate_id.as_str().into(), self.sequence.into()]
    }
}

/// The progress of a replay that this process has leased.
#[derive(Clone, Debug)]
pub(crate) struct Checkpoint {
    pub(crate) id: Uuid,
    /// Incremented by every [`claim`], so that a previous owner can no longer write.
    fence: i64,
    pub(crate) spec: ReplaySpec,
    /// The last position that the initial scan has processed.
    pub(crate) cursor: LogPosition,
    /// 0 during the initial scan. Later passes revisit deferred aggregates.
    pub(crate) pass: i64,
    pub(crate) sent: i64,
    pub(crate) undecodable: i64,
    pub(crate) rejected: i64,
    /// Written and cleared by [`save`].
    pub(crate) deferrals: Vec<DeferralChange>,
}

/// An unsaved change to the set of deferred aggregates.
#[derive(Clone, Debug)]
pub(crate) enum DeferralChange {
    /// The aggregate resumes at this position.
    Set(LogPosition),
    /// The aggregate is finished.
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

/// Creates and leases a replay of the events recorded up to now, by the database clock.
pub(crate) async fn insert(
    db: &DatabaseConnection,
    id: Uuid,
    spec: ReplaySpec,
    lease: Duration,
) -> Result<Checkpoint, StoreError> {
    let dialect = Dialect::of(db)?;
    let cursor = LogPosition {
        aggregate_type: spec.aggregate_type.clone().unwrap_or_default(),
        // IDs are ordered within a type, so an ID alone does not narrow the starting point.
        aggregate_id: spec.aggregate_type.as_ref().and(spec.aggregate_id.clone()).unwrap_or_default(),
        sequence: 0,
    };
    let json = serde_json::to_string(&spec).map_err(|error| DbErr::Json(error.to_string()))?;
    let (now, ttl) = (dialect.now(), dialect.interval("$6"));
    let sql = format!(
        "INSERT INTO outbox_replays
           (replay_id, selection, bound, cursor_type, cursor_id, cursor_sequence, state, fence, heartbeat_until)
         VALUES ($1, $2, {now}, $3, $4, $5, 'running', 1, {now} + {ttl})"
    );
    let [aggregate_type, aggregate_id, sequence] = cursor.values();
    let values = [dialect.uuid(id), json.into(), aggregate_type, aggregate_id, sequence, millis(lease).into()];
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
        SELECT selection, cursor_type, cursor_id, cursor_sequence, state, fence, pass, sent, undecodable, rejected
        FROM outbox_replays WHERE replay_id = $1";
    let tx = begin(db, read_committed(db)).await?;
    let updated = tx.execute_raw(dialect.statement(update, [millis(lease).into(), dialect.uuid(id)])).await?;
    let row = tx.query_one_raw(dialect.statement(select, [dialect.uuid(id)])).await?;
    tx.commit().await.map_err(TxError::Commit)?;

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
            aggregate_type: row.try_get("", "cursor_type")?,
            aggregate_id: row.try_get("", "cursor_id")?,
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
        "UPDATE outbox_replays SET cursor_type = $1, cursor_id = $2, cursor_sequence = $3, pass = $4, sent = $5,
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
        let [aggregate_type, aggregate_id, sequence] = position.values();
        let sql = "DELETE FROM outbox_replay_deferred
                   WHERE replay_id = $1 AND aggregate_type = $2 AND aggregate_id = $3";
        tx.execute_raw(dialect.statement(sql, [id.clone(), aggregate_type.clone(), aggregate_id.clone()])).await?;
        if matches!(change, DeferralChange::Set(_)) {
            let sql = "INSERT INTO outbox_replay_deferred (replay_id, aggregate_type, aggregate_id, aggregate_sequence)
                       VALUES ($1, $2, $3, $4)";
            tx.execute_raw(dialect.statement(sql, [id.clone(), aggregate_type, aggregate_id, sequence])).await?;
        }
    }
    tx.commit().await.map_err(TxError::Commit)?;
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
    tx.commit().await.map_err(TxError::Commit)?;
    Ok(is_owner)
}

/// Returns the next position of up to `limit` deferred aggregates that follow the aggregate of `after`.
pub(crate) async fn list_deferred(
    db: &DatabaseConnection,
    id: Uuid,
    after: &LogPosition,
    limit: i64,
) -> Result<Vec<LogPosition>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT aggregate_type, aggregate_id, aggregate_sequence FROM outbox_replay_deferred
               WHERE replay_id = $1 AND (aggregate_type, aggregate_id) > ($2, $3)
               ORDER BY aggregate_type, aggregate_id LIMIT $4";
    let [aggregate_type, aggregate_id, _] = after.values();
    let statement = dialect.statement(sql, [dialect.uuid(id), aggregate_type, aggregate_id, limit.into()]);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    Ok(rows.iter().map(|row| LogPosition::from_query_result(row, "")).collect::<Result<_, _>>()?)
}

/// Counts the events in the log that match `spec`.
pub(crate) async fn count_events(db: &DatabaseConnection, spec: &ReplaySpec) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params::new([]);
    let (aggregates, events) = (spec.aggregate_filter(&mut params, "e"), spec.event_filter(&mut params, dialect));
    let sql = format!("SELECT count(e.event_id) AS event_count FROM outbox_events e WHERE true {aggregates} {events}");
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
    /// Whether this event or an earlier one of its aggregate is quarantined, is scheduled, or has been failing for
    /// [`STALLED_AFTER`]. A failing event does not count while its retry is due, as it is after a repair.
    pub(crate) is_held: bool,
    pub(crate) position: LogPosition,
    pub(crate) event_type: String,
    pub(crate) schema_version: i32,
}

impl LogRow {
    fn decode(dialect: Dialect, row: &QueryResult) -> Result<Self, StoreError> {
        let event_id = dialect.get_uuid(row, "event_id")?;
        let position = LogPosition::from_query_result(row, "")?;
        Ok(Self {
            event_id,
            event: envelope(dialect, row, event_id, position.aggregate_id.clone()).map_err(|(_, error)| error),
            is_pending: row.try_get("", "is_pending")?,
            is_held: row.try_get("", "is_held")?,
            position,
            event_type: row.try_get("", "event_type")?,
            schema_version: row.try_get("", "schema_version")?,
        })
    }
}

/// The part of the log that [`read`] covers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ReadScope {
    /// All selected aggregates.
    All,
    /// Only the aggregate of the starting position.
    Aggregate,
}

/// Returns up to `limit` of the replay's events that follow `after`, in replay order.
pub(crate) async fn read(
    db: &DatabaseConnection,
    checkpoint: &Checkpoint,
    after: &LogPosition,
    scope: ReadScope,
    limit: i64,
) -> Result<Vec<LogRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params::new(after.values());
    let rest_of_aggregate = "e.aggregate_type = $1 AND e.aggregate_id = $2 AND e.aggregate_sequence > $3";
    let range = match scope {
        ReadScope::Aggregate => rest_of_aggregate.to_owned(),
        ReadScope::All => {
            let aggregates = checkpoint.spec.aggregate_filter(&mut params, "e");
            if dialect == Dialect::MySql {
                // MariaDB cannot seek in an index with a row comparison.
                format!(
                    "({rest_of_aggregate} OR e.aggregate_type = $1 AND e.aggregate_id > $2 OR e.aggregate_type > $1)
                     {aggregates}"
                )
            } else {
                format!("(e.aggregate_type, e.aggregate_id, e.aggregate_sequence) > ($1, $2, $3) {aggregates}")
            }
        }
    };
    let events = checkpoint.spec.event_filter(&mut params, dialect);
    let (now, stalled_after) = (dialect.now(), dialect.interval(&params.bind(millis(STALLED_AFTER))));
    let (id, limit) = (params.bind(dialect.uuid(checkpoint.id)), params.bind(limit));
    // `envelope` reads columns by index. The zeros take the place of two columns that only pending rows have.
    let sql = format!(
        "SELECT 0, 0, e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
           CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END AS event_type,
           COALESCE(r.schema_version, e.schema_version) AS schema_version, COALESCE(r.payload, e.payload),
           e.headers, e.occurred_at, p.sequence_name, p.event_id IS NOT NULL AS is_pending,
           EXISTS (
             SELECT 1 FROM outbox_holds h
             WHERE h.aggregate_type = COALESCE(p.sequence_name, e.aggregate_type) AND h.aggregate_id = e.aggregate_id
               AND h.aggregate_sequence <= e.aggregate_sequence
               AND (h.state IN ('quarantined', 'scheduled')
                 OR h.state = 'retrying' AND h.since <= {now} - {stalled_after} AND h.retry_at > {now})
           ) AS is_held
         FROM outbox_events e
         LEFT JOIN outbox_pending p ON p.event_id = e.event_id
         LEFT JOIN outbox_repairs r ON r.event_id = e.event_id
         WHERE e.recorded_at <= (SELECT bound FROM outbox_replays WHERE replay_id = {id}) AND {range} {events}
         ORDER BY e.aggregate_type, e.aggregate_id, e.aggregate_sequence LIMIT {limit}"
    );
    let statement = params.into_statement(dialect, sql);
    let rows = autocommit::query_all(Plan::Custom(db), || statement.clone()).await?;
    rows.iter().map(|row| LogRow::decode(dialect, row)).collect()
}

/// Returns the aggregate types in the log. Uses one index lookup per type, since `DISTINCT` may scan every row.
pub(crate) async fn aggregate_types(db: &DatabaseConnection) -> Result<Vec<String>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT MIN(aggregate_type) AS name FROM outbox_events WHERE aggregate_type > $1";
    let mut types = Vec::new();
    loop {
        let after = types.last().map_or("", String::as_str);
        let row = autocommit::query_one(db, &dialect.statement(sql, [after.into()])).await?;
        match row.map(|row| row.try_get::<Option<String>>("", "name")).transpose()?.flatten() {
            Some(name) => types.push(name),
            None => return Ok(types),
        }
    }
}

/// Where the log stores the previous event of an aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Predecessor {
    SameTypeOrMissing,
    /// Under a former aggregate type. If that type sorts later, the scan has not reached the predecessor yet.
    Renamed {
        sorts_later: bool,
    },
}

/// Locates the event that precedes `position` in its aggregate. `types` is the result of [`aggregate_types`].
pub(crate) async fn find_predecessor(
    db: &DatabaseConnection,
    position: &LogPosition,
    types: &[String],
) -> Result<Predecessor, StoreError> {
    let dialect = Dialect::of(db)?;
    let [aggregate_type, aggregate_id, _] = position.values();
    let mut params = Params::new([aggregate_type, aggregate_id, (position.sequence - 1).into()]);
    let types = params.bind_list(types);
    let sql = format!(
        "SELECT e.aggregate_type <> $1 AS is_renamed, e.aggregate_type > $1 AS sorts_later FROM outbox_events e
         WHERE e.aggregate_type IN ({types}) AND e.aggregate_id = $2 AND e.aggregate_sequence = $3
           AND (e.aggregate_type = $1
             OR NOT EXISTS (SELECT 1 FROM outbox_sequences s WHERE s.aggregate_type = $1 AND s.aggregate_id = $2))
         LIMIT 1"
    );
    if let Some(row) = autocommit::query_one(db, &params.into_statement(dialect, sql)).await?
        && row.try_get::<bool>("", "is_renamed")?
    {
        return Ok(Predecessor::Renamed { sorts_later: row.try_get("", "sorts_later")? });
    }
    Ok(Predecessor::SameTypeOrMissing)
}

/// Returns whether an event was appended at `position` and is no longer in the log.
pub(crate) async fn is_missing(db: &DatabaseConnection, position: &LogPosition) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let types = aggregate_types(db).await?;
    let mut params = Params::new(position.values());
    let same_aggregate = same_aggregate_condition(&mut params, &types);
    let sql = format!(
        "SELECT s.last_sequence FROM outbox_sequences s
         WHERE s.aggregate_type = $1 AND s.aggregate_id = $2 AND s.last_sequence >= $3
           AND NOT EXISTS (SELECT 1 FROM outbox_events e WHERE {same_aggregate} AND e.aggregate_sequence = $3)"
    );
    Ok(autocommit::query_one(db, &params.into_statement(dialect, sql)).await?.is_some())
}

/// An aggregate whose first selected event is no longer in the log.
#[derive(Debug, FromQueryResult)]
pub(crate) struct HistoryGap {
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    /// The aggregate's lowest remaining sequence, if any.
    pub(crate) first_found: Option<i64>,
}

/// Returns any one gap among the selected aggregates that follow the aggregate of `after`.
pub(crate) async fn find_history_gap(
    db: &DatabaseConnection,
    spec: &ReplaySpec,
    after: Option<&LogPosition>,
) -> Result<Option<HistoryGap>, StoreError> {
    let dialect = Dialect::of(db)?;
    let types = aggregate_types(db).await?;
    let mut params = Params::new([spec.first_sequence.unwrap_or(1).into()]);
    let same_aggregate = same_aggregate_condition(&mut params, &types);
    let aggregates = spec.aggregate_filter(&mut params, "s");
    let range = after.map_or_else(String::new, |after| {
        let (ty, id) = (params.bind(after.aggregate_type.as_str()), params.bind(after.aggregate_id.as_str()));
        format!("AND (s.aggregate_type > {ty} OR s.aggregate_type = {ty} AND s.aggregate_id > {id})")
    });
    // `CASE` tries the aggregate's own type first. A join would search for every aggregate under every type.
    let sql = format!(
        "SELECT s.aggregate_type, s.aggregate_id,
           (SELECT MIN(e.aggregate_sequence) FROM outbox_events e WHERE {same_aggregate}) AS first_found
         FROM outbox_sequences s
         WHERE s.last_sequence >= $1 {aggregates} {range}
           AND CASE
             WHEN (SELECT e.aggregate_sequence FROM outbox_events e
               WHERE e.aggregate_type = s.aggregate_type AND e.aggregate_id = s.aggregate_id
                 AND e.aggregate_sequence = $1 LIMIT 1) IS NOT NULL THEN 0
             WHEN (SELECT e.aggregate_sequence FROM outbox_events e
               WHERE {same_aggregate} AND e.aggregate_sequence = $1 LIMIT 1) IS NOT NULL THEN 0
             ELSE 1
           END = 1
         LIMIT 1"
    );
    let row = autocommit::query_one(db, &params.into_statement(dialect, sql)).await?;
    Ok(row.map(|row| HistoryGap::from_query_result(&row, "")).transpose()?)
}

/// Returns a condition that the event `e` was numbered by the sequence row `s`: either their types match, or the
/// event's type has no sequence row for this ID, which indicates a rename.
fn same_aggregate_condition(params: &mut Params, types: &[String]) -> String {
    let types = params.bind_list(types);
    format!(
        "e.aggregate_type IN ({types}) AND e.aggregate_id = s.aggregate_id
         AND (e.aggregate_type = s.aggregate_type OR NOT EXISTS (
           SELECT 1 FROM outbox_sequences o
           WHERE o.aggregate_type = e.aggregate_type AND o.aggregate_id = e.aggregate_id))"
    )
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

    /// Returns the placeholders for an `IN` list. Includes an empty string, because SQL lists cannot be empty.
    fn bind_list(&mut self, items: &[String]) -> String {
        let mut placeholders = vec![self.bind("")];
        placeholders.extend(items.iter().map(|item| self.bind(item.as_str())));
        placeholders.join(", ")
    }

    /// Returns `AND {comparison} $n`, or an empty string if `value` is `None`.
    fn and(&mut self, comparison: &str, value: Option<impl Into<Value>>) -> String {
        value.map_or_else(String::new, |value| format!(" AND {comparison} {}", self.bind(value)))
    }

    fn into_statement(self, dialect: Dialect, sql: String) -> Statement {
        dialect.statement(sql, self.0)
    }
}
