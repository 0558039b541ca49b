//! Replay selections, and the pending and deleted events among them.

use std::time::Duration;

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{DatabaseConnection, Value};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    completion::LATE_AFTER_MS,
    history::{Filter, Range},
    log::fits_one_statement,
    names,
    pending::SAME_SEQUENCE,
    route::Route,
};
use crate::db::{
    Dialect, FromRow, Params, StoreError,
    autocommit::{self, Plan},
    dialect::millis,
};

/// How long an event may keep failing before a replay stops waiting for it.
///
/// By default, a rejected event is quarantined after 254 seconds. One that fails for longer may be retried forever.
const STALLED_AFTER: Duration = Duration::from_mins(5);

/// The events that a replay sends, and their recipient.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplaySpec {
    pub(crate) aggregate_type: Option<String>,
    /// The name that `aggregate_type` [resolves](resolve) to.
    pub(crate) sequence_name: Option<String>,
    pub(crate) sequence_id: Option<String>,
    pub(crate) first_sequence: Option<i64>,
    pub(crate) last_sequence: Option<i64>,
    pub(crate) event_type: Option<String>,
    pub(crate) recorded_from: Option<DateTime<Utc>>,
    pub(crate) recorded_until: Option<DateTime<Utc>>,
    pub(crate) published_from: Option<DateTime<Utc>>,
    /// The only consumer that processes the published events.
    pub(crate) recipient: Option<String>,
    /// Whether the publisher is the database transport. A resumed replay takes this from its own publisher.
    #[serde(skip)]
    pub(crate) is_for_feed: bool,
}

impl ReplaySpec {
    pub(crate) fn route(&self) -> Route {
        if self.is_for_feed { Route::Feed } else { Route::Relay }
    }

    pub(crate) fn filter(&self, dialect: Dialect) -> Filter {
        // The reader binds the first three parameters.
        let mut params = Params(vec![Value::Int(None); 3]);
        let sql = [self.sequence_filter(&mut params, "e"), self.event_filter(&mut params, dialect)].concat();
        Filter { sql, values: params.0.split_off(3) }
    }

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
        ]
        .concat()
    }

    /// Returns `AND` conditions on the publication of the event `e`, which is either recorded or close to its save.
    fn publication_filter(&self, params: &mut Params, dialect: Dialect) -> String {
        let Some(from) = self.published_from else { return String::new() };
        let saved = params.bind(dialect.timestamp(earliest_save(from)));
        let or_late = if self.is_for_feed {
            String::new()
        } else {
            let published = params.bind(dialect.timestamp(from));
            format!("OR (SELECT u.published_at FROM outbox_published u WHERE u.event_id = e.event_id) >= {published}")
        };
        format!(" AND (e.recorded_at >= {saved} {or_late}) AND NOT {}", self.route().is_pending("e.event_id"))
    }
}

/// Returns the earliest time at which an event was recorded if it was published at `time` and was not late.
fn earliest_save(time: DateTime<Utc>) -> DateTime<Utc> {
    time.checked_sub_signed(TimeDelta::milliseconds(LATE_AFTER_MS)).unwrap_or(time)
}

/// Returns the earliest time at which one of the events that `route` has published since `time` was recorded.
async fn first_recorded(
    db: &DatabaseConnection,
    route: Route,
    time: DateTime<Utc>,
) -> Result<DateTime<Utc>, StoreError> {
    let punctual = earliest_save(time);
    if route == Route::Feed {
        return Ok(punctual);
    }
    let dialect = Dialect::of(db)?;
    let sql = "SELECT min((SELECT e.recorded_at FROM outbox_events e WHERE e.event_id = u.event_id)) AS oldest_at
               FROM outbox_published u WHERE u.published_at >= $1";
    let late: Option<DateTime<Utc>> =
        autocommit::fetch_one(db, &dialect.statement(sql, [dialect.timestamp(time)])).await?;
    Ok(late.map_or(punctual, |late| late.min(punctual)))
}

/// Sets the sequence name of `spec`. The name is part of a resume point, because cleanup may delete the events that
/// link it to the aggregate type.
///
/// The log has no index by the time of publication, so this also sets the time from which it must be read.
pub(crate) async fn resolve(db: &DatabaseConnection, mut spec: ReplaySpec) -> Result<ReplaySpec, StoreError> {
    if let Some(aggregate_type) = &spec.aggregate_type {
        spec.sequence_name = Some(names::resolve(db, aggregate_type, spec.sequence_id.as_deref()).await?);
    }
    if let Some(time) = spec.published_from {
        spec.recorded_from = spec.recorded_from.max(Some(first_recorded(db, spec.route(), time).await?));
    }
    Ok(spec)
}

/// Counts the events in the log that match `spec`.
pub(crate) async fn count_events(db: &DatabaseConnection, spec: &ReplaySpec) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    if spec.sequence_id.is_none() && !fits_one_statement(db, spec.sequence_name.as_deref()).await? {
        let mut range = Range::since(db, spec.recorded_from.unwrap_or(DateTime::UNIX_EPOCH)).await?;
        range.until = range.until.min(spec.recorded_until.unwrap_or(range.until));
        return range.count(db, &spec.filter(dialect)).await;
    }
    let mut params = Params::default();
    let sequences = spec.sequence_filter(&mut params, "e");
    let events = spec.event_filter(&mut params, dialect);
    let sql = format!("SELECT count(e.event_id) AS event_count FROM outbox_events e WHERE true {sequences} {events}");
    autocommit::fetch_one(db, &dialect.statement(sql, params.0)).await
}

/// The state of an event that is pending or has been repaired.
#[derive(Debug, PartialEq, Eq, FromRow)]
pub(crate) struct PublicationState {
    pub(crate) event_id: Uuid,
    pub(crate) sequence_name: String,
    pub(crate) sequence_id: String,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) aggregate_sequence: i64,
    pub(crate) is_pending: bool,
    /// Whether this event or an earlier one of its sequence is quarantined, or has been failing for
    /// [`STALLED_AFTER`]. A failing event does not count while its retry is due, as it is after a repair.
    pub(crate) is_held: bool,
}

/// Returns the pending and the repaired events among `ids`, in sequence order. The feed has no holds or repairs.
pub(crate) async fn publication_states(
    db: &DatabaseConnection,
    route: Route,
    ids: &[Uuid],
) -> Result<Vec<PublicationState>, StoreError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let dialect = Dialect::of(db)?;
    let mut params = Params::default();
    let now = dialect.now();
    let stalled_since = dialect.ago(&params.bind(millis(STALLED_AFTER)));
    let ids = ids.iter().map(|id| params.bind(dialect.uuid(*id))).collect::<Vec<_>>().join(", ");
    let is_pending = route.is_pending("e.event_id");
    let is_relay = route == Route::Relay;
    let sql = format!(
        "SELECT e.event_id, e.sequence_name, e.sequence_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
           {is_pending} AS is_pending,
           EXISTS (
             SELECT 1 FROM outbox_holds h
             WHERE {is_relay} AND {SAME_SEQUENCE} AND h.aggregate_sequence <= e.aggregate_sequence
               AND (h.state = 'quarantined'
                 OR h.state = 'retrying' AND h.since <= {stalled_since} AND h.retry_at > {now})
           ) AS is_held
         FROM outbox_events e
         LEFT JOIN outbox_repairs r ON r.event_id = e.event_id
         WHERE e.event_id IN ({ids}) AND ({is_pending} OR {is_relay} AND r.event_id IS NOT NULL)
         ORDER BY e.aggregate_sequence, e.event_id"
    );
    autocommit::fetch_all(Plan::Custom(db), &dialect.statement(sql, params.0)).await
}

/// The first deleted event of a sequence.
#[derive(Debug, PartialEq, Eq, FromRow)]
pub(crate) struct Gap {
    pub(crate) sequence_name: String,
    pub(crate) sequence_id: String,
    pub(crate) expected: i64,
    /// The next number that remains in the log, if any.
    pub(crate) next_found: Option<i64>,
}

/// Finds a selected sequence that has fewer events than numbers. With a start time, a sequence begins at its first
/// selected event.
pub(crate) async fn find_gap(db: &DatabaseConnection, spec: &ReplaySpec) -> Result<Option<Gap>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut params = Params::default();
    let events = "FROM outbox_events e WHERE e.sequence_name = s.sequence_name AND e.sequence_id = s.sequence_id";
    let (first, tables) = if spec.recorded_from.or(spec.published_from).is_some() {
        // Starting from the events avoids reading the sequences that have none in the period.
        let filter = [spec.sequence_filter(&mut params, "e"), spec.event_filter(&mut params, dialect)].concat();
        // The `+` makes SQLite follow the index by time, instead of the one that would save it the sort.
        let plus = if dialect == Dialect::Sqlite { "+" } else { "" };
        let tables = format!(
            "(SELECT e.sequence_name, e.sequence_id, MIN(e.aggregate_sequence) AS low FROM outbox_events e
              WHERE true {filter} GROUP BY {plus}e.sequence_name, e.sequence_id) f
             {} outbox_sequences s ON s.sequence_name = f.sequence_name AND s.sequence_id = f.sequence_id",
            dialect.ordered_join()
        );
        ("f.low".to_owned(), tables)
    } else {
        (spec.first_sequence.unwrap_or(1).to_string(), "outbox_sequences s".to_owned())
    };
    let last = spec.last_sequence.unwrap_or(i64::MAX);
    let sequences = spec.sequence_filter(&mut params, "s");
    let sql = format!(
        "WITH selected AS (
           SELECT s.sequence_name, s.sequence_id, {first} AS low,
             CASE WHEN s.last_sequence < {last} THEN s.last_sequence ELSE {last} END AS high
           FROM {tables} WHERE true {sequences}
         ), incomplete AS (
           SELECT s.* FROM selected s
           WHERE (SELECT count(*) {events} AND e.aggregate_sequence BETWEEN s.low AND s.high) <= s.high - s.low
           ORDER BY s.sequence_name, s.sequence_id LIMIT 1
         ), gap AS (
           SELECT s.sequence_name, s.sequence_id,
             CASE WHEN (SELECT 1 {events} AND e.aggregate_sequence = s.low) IS NULL THEN s.low ELSE (
               SELECT MIN(e.aggregate_sequence) + 1 {events} AND e.aggregate_sequence >= s.low AND (
                 SELECT 1 FROM outbox_events h WHERE {SAME_SEQUENCE} AND h.aggregate_sequence = e.aggregate_sequence + 1
               ) IS NULL
             ) END AS expected
           FROM incomplete s
         )
         SELECT s.*, (SELECT MIN(e.aggregate_sequence) {events} AND e.aggregate_sequence > s.expected) AS next_found
         FROM gap s"
    );
    let statement = dialect.statement(sql, params.0);
    let mut suspected = None;
    // A read on MariaDB can see part of a concurrent commit, so a second read must confirm the gap.
    loop {
        let gap: Option<Gap> = autocommit::fetch_optional(Plan::Custom(db), &statement).await?;
        if gap == suspected {
            return Ok(gap);
        }
        suspected = gap;
    }
}
