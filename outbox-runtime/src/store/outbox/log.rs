//! Read-only queries on the event log and the publication state of its events.

use std::{collections::BTreeSet, ops::RangeInclusive};

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{
    ColIdx, DatabaseConnection, ExprTrait as _, JoinType, QueryResult, TryGetError,
    sea_query::{
        Condition, Expr, Order, Query, SelectStatement,
        extension::mysql::{IndexHintScope, MySqlSelectStatementExt as _},
    },
};
use uuid::Uuid;

use super::{
    feed::MAX_EVENTS,
    history::{Filter, Range},
    names,
    route::Route,
};
use crate::{
    db::{
        Column, Dialect, FromRow, StoreError,
        autocommit::{self, Plan},
    },
    event::{CAUSATION_HEADER, CORRELATION_HEADER, TENANT_HEADER, headers::tenant_prefix, is_shared_sequence},
};

/// How many events one statement of a listing examines, unless an index finds them.
pub(crate) const MAX_SCANNED: u64 = 5_000;

/// Returns whether a committed event with this ID is in the log.
pub(crate) async fn event_exists(db: &DatabaseConnection, event_id: Uuid) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT event_id FROM outbox_events WHERE event_id = $1";
    Ok(autocommit::query_one(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await?.is_some())
}

/// Returns whether the event awaits `route`.
pub(crate) async fn is_pending(db: &DatabaseConnection, route: Route, event_id: Uuid) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("SELECT {}", route.is_pending("$1"));
    autocommit::fetch_one(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await
}

/// The state of an event in the log.
#[derive(Clone, Debug, PartialEq, Eq, strum::AsRefStr, strum::Display, strum::EnumString)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum EventState {
    /// The event is ready for a relay to publish.
    Pending,
    /// The event is parked behind an earlier event of its aggregate.
    Parked,
    /// Publishing failed and will be retried.
    Retrying,
    /// The event needs a [repair](crate::admin::repair).
    Quarantined,
    /// The broker has acknowledged the event.
    Published,
    /// The event is left to Debezium, which may or may not have published it.
    Delegated,
    /// A state introduced by a newer version of this library.
    #[strum(default, transparent)]
    Other(String),
}

impl Column for EventState {
    fn read(row: &QueryResult, index: impl ColIdx) -> Result<Self, TryGetError> {
        Ok(Self::from(String::read(row, index)?.as_str()))
    }
}

/// Selects events from the log. The default matches all events.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct EventFilter<'a> {
    /// Matches [`LoggedEvent::aggregate_type`]. Any name of a renamed aggregate selects the events of all its names,
    /// unless the aggregate is in a shared sequence. Searching for an aggregate in a shared sequence may scan the log.
    pub aggregate_type: Option<&'a str>,
    /// Matches [`LoggedEvent::aggregate_id`]. A tenant's aggregate also requires `tenant`.
    pub aggregate_id: Option<&'a str>,
    /// Selects the events of this [tenant](crate::aggregate::with_tenant). Indexed only together with `aggregate_id`.
    pub tenant: Option<&'a str>,
    /// Selects only the events that were saved without a tenant.
    pub without_tenant: bool,
    /// Matches [`LoggedEvent::event_type`].
    pub event_type: Option<&'a str>,
    /// Selects the events with this [correlation ID](CORRELATION_HEADER), and the event with this ID. A UUID matches
    /// in lower and upper case. Not indexed.
    pub correlation_id: Option<&'a str>,
    /// Selects the events whose IDs end with these eight hexadecimal digits. Not indexed.
    pub short_id: Option<u32>,
    /// Selects the events that handlers of this event have emitted, by their [`CAUSATION_HEADER`]. Not indexed.
    pub caused_by: Option<Uuid>,
    /// Lists only unpublished events, oldest first. Otherwise the newest events come first.
    pub only_unpublished: bool,
    /// Matches [`LoggedEvent::state`]. Any state but `Published` and `Delegated` implies `only_unpublished`.
    pub state: Option<&'a EventState>,
    /// Selects events that were emitted at or after this time, according to their IDs.
    pub from: Option<DateTime<Utc>>,
    /// Selects events that were emitted before this time, according to their IDs.
    pub until: Option<DateTime<Utc>>,
    /// The last event of the previous page.
    pub after: Option<Uuid>,
}

/// The metadata and state of an event in the log.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct LoggedEvent {
    /// Unique ID of the event.
    pub event_id: Uuid,
    /// Name of the aggregate at the time the event was emitted.
    pub aggregate_type: String,
    /// ID of the aggregate.
    pub aggregate_id: String,
    /// The [ID of its sequence](crate::event::OrderingKey::id), which includes the tenant.
    pub sequence_id: String,
    /// Sequence number within the aggregate, starting at 1.
    pub aggregate_sequence: i64,
    /// Wire name of the event.
    pub event_type: String,
    /// Schema version of the payload.
    pub schema_version: u16,
    /// When the event was stored, by the database clock.
    pub recorded_at: DateTime<Utc>,
    /// The current state.
    pub state: EventState,
    /// The number of publish attempts recorded in the event's hold.
    pub attempts: u32,
    /// The last error from the publisher.
    #[row("last_error")]
    pub error: Option<String>,
}

impl LoggedEvent {
    /// Starts a query on the `outbox_status` view, aliased as `s`.
    fn select() -> SelectStatement {
        let columns = "s.event_id, s.aggregate_type, s.aggregate_id, s.aggregate_sequence, s.event_type,
                       s.schema_version, s.recorded_at, s.state, s.attempts, s.last_error, s.sequence_id";
        let mut query = Query::select();
        query.expr(Expr::cust(columns)).from_as("outbox_status", "s");
        query
    }
}

/// Returns a page of events ordered by ID, which approximates creation order, or those of one sequence by number.
///
/// Unless an index finds the events, it examines at most `max_scanned`. It then also returns the last ID examined.
pub(crate) async fn list(
    db: &DatabaseConnection,
    filter: &EventFilter<'_>,
    limit: u32,
    max_scanned: Option<u64>,
) -> Result<(Vec<LoggedEvent>, Option<Uuid>), StoreError> {
    let sequence_names = match (filter.aggregate_type, filter.aggregate_id) {
        // Resolving an undeclared name can read the whole log.
        (Some(name), _) if max_scanned.is_some() => names::resolve_declared(db, name).await?.map(|name| [name].into()),
        (Some(name), id) => Some(BTreeSet::from([names::resolve(db, name, id).await?])),
        (None, Some(_)) => Some(names::sequence_names(db).await?),
        (None, None) => None,
    };
    // The log is indexed by sequence. Within a shared sequence, an aggregate's events can only be found by scanning.
    let sequence_names = sequence_names.filter(|names| !names.iter().any(|name| is_shared_sequence(name)));
    let is_one_query = max_scanned.is_some()
        || match &sequence_names {
            Some(_) if filter.aggregate_id.is_some() => true,
            Some(names) => fits_one_statement(db, names.first().map(String::as_str)).await?,
            None => false,
        };
    if is_one_query {
        return list_page(db, filter, sequence_names, limit, max_scanned).await;
    }
    let mut filter = *filter;
    let mut events = Vec::new();
    loop {
        let (page, last_scanned) = list_page(db, &filter, sequence_names.clone(), limit, Some(MAX_SCANNED)).await?;
        events.extend(page);
        if last_scanned.is_none() || events.len() >= limit as usize {
            events.truncate(limit as usize);
            return Ok((events, None));
        }
        filter.after = last_scanned;
    }
}

/// Returns whether one statement may read all events with this sequence name. `None` stands for the whole log.
pub(super) async fn fits_one_statement(db: &DatabaseConnection, name: Option<&str>) -> Result<bool, StoreError> {
    let Some(name) = name else { return Ok(false) };
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT aggregate_sequence FROM outbox_events WHERE sequence_name = $1
         ORDER BY sequence_id, aggregate_sequence LIMIT 1 OFFSET {MAX_SCANNED}"
    );
    Ok(autocommit::fetch_optional::<i64>(Plan::Custom(db), &dialect.statement(sql, [name.into()])).await?.is_none())
}

/// Runs one query of a [listing](list). `sequence_names` are those of the filter's aggregate, if they are known.
async fn list_page(
    db: &DatabaseConnection,
    filter: &EventFilter<'_>,
    sequence_names: Option<BTreeSet<String>>,
    limit: u32,
    max_scanned: Option<u64>,
) -> Result<(Vec<LoggedEvent>, Option<Uuid>), StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = LoggedEvent::select();
    let by_sequence = sequence_names.is_some();
    let is_one_sequence = filter.aggregate_id.is_some() && sequence_names.as_ref().is_some_and(|all| all.len() == 1);
    // The `+` makes SQLite follow the range of IDs, instead of sorting all events with this name for each page.
    let follows_ids = dialect == Dialect::Sqlite && max_scanned.is_some() && filter.aggregate_id.is_none();
    let name = if follows_ids { Expr::cust("+s.sequence_name") } else { Expr::col(("s", "sequence_name")) };
    query.and_where_option(sequence_names.map(|names| name.is_in(names)));
    let prefix = filter.tenant.map(tenant_prefix).unwrap_or_default();
    let sequence_id = filter.aggregate_id.filter(|_| by_sequence).map(|id| prefix + id);
    for (column, value) in [
        ("aggregate_type", filter.aggregate_type.filter(|_| !by_sequence)),
        ("sequence_id", sequence_id.as_deref()),
        // The ID `acme/1` without a tenant has the same sequence as the ID `1` of `acme`.
        ("aggregate_id", filter.aggregate_id),
        ("event_type", filter.event_type),
        ("state", filter.state.map(EventState::as_ref)),
    ] {
        query.and_where_option(value.map(|value| Expr::col(("s", column)).eq(value)));
    }
    let id_text = if dialect == Dialect::Postgres { "CAST(s.event_id AS text)" } else { "s.event_id" };
    query.and_where_option(filter.short_id.map(|digits| Expr::cust(format!("{id_text} LIKE '%{digits:08x}'"))));
    // Drive the query from the smallest table that has all matching events.
    let table = match filter.state {
        Some(EventState::Retrying | EventState::Quarantined) => "outbox_holds",
        Some(EventState::Published | EventState::Delegated) | None if !filter.only_unpublished => "outbox_events",
        _ => "outbox_pending",
    };
    let is_descending = table == "outbox_events";
    let id = || Expr::col((if is_descending { "s" } else { "p" }, "event_id"));
    let order = || if is_descending { Order::Desc } else { Order::Asc };
    // Only the order of numbers has an index within a sequence.
    let by_number = is_one_sequence && is_descending;
    let previous = if let Some(after) = filter.after.filter(|_| by_number) { find(db, after).await? } else { None };
    let previous = previous.filter(|event| Some(&event.sequence_id) == sequence_id.as_ref());
    // MariaDB needs a hint to start in the middle of a long sequence, and a view cannot have one.
    let needs_hint = dialect == Dialect::MySql && previous.is_some();
    if needs_hint {
        query.from_as("outbox_events", "n").force_index("outbox_events_sequence", IndexHintScope::All);
        for column in ["event_id", "sequence_name", "sequence_id"] {
            query.and_where(Expr::col(("n", column)).equals(("s", column)));
        }
    }
    let number = || Expr::col((if needs_hint { "n" } else { "s" }, "aggregate_sequence"));
    query.and_where_option(previous.as_ref().map(|event| number().lt(event.aggregate_sequence)));
    let after = filter.after.filter(|_| previous.is_none()).map(|after| dialect.uuid(after));
    let range = Condition::all()
        .add_option(after.map(|after| if is_descending { id().lt(after) } else { id().gt(after) }))
        .add_option(filter.from.map(|from| id().gte(dialect.uuid(first_id_at(from)))))
        .add_option(filter.until.map(|until| id().lt(dialect.uuid(first_id_at(until)))));
    if !is_descending {
        query.join_as(JoinType::InnerJoin, table, "p", id().equals(("s", "event_id")));
    }
    let mut last_scanned = None;
    if let Some(max) =
        max_scanned.filter(|_| table != "outbox_holds" && !(by_sequence && filter.aggregate_id.is_some()))
    {
        let mut boundary = Query::select();
        boundary.expr(id()).from_as(table, if is_descending { "s" } else { "p" }).cond_where(range.clone());
        boundary.order_by_expr(id(), order()).limit(1).offset(max.saturating_sub(1));
        last_scanned =
            autocommit::fetch_optional(Plan::Custom(db), &db.get_database_backend().build(&boundary)).await?;
    }
    if is_descending && filter.state.is_some() && last_scanned.is_some() {
        // This redundant condition keeps PostgreSQL from scanning the whole queue for the view's join.
        query.and_where(Expr::cust("(SELECT 1 FROM outbox_pending q WHERE q.event_id = s.event_id) IS NULL"));
    }
    let last = last_scanned.map(|last| dialect.uuid(last));
    let range = range.add_option(last.map(|last| if is_descending { id().gte(last) } else { id().lte(last) }));
    if is_descending && !by_sequence {
        // The view has no headers. One pass over this range of the log is far cheaper than a lookup for each row.
        let headers = header_condition(dialect, filter, |name| Expr::cust(header_of(dialect, "s", name)));
        if !headers.is_empty() {
            let mut matches = Query::select();
            matches.expr(id()).from_as("outbox_events", "s").cond_where(range.clone().add(headers));
            query.and_where(id().in_subquery(matches));
        }
    } else {
        query.cond_where(header_condition(dialect, filter, |name| header(dialect, name)));
    }
    query.cond_where(range).order_by_expr(if by_number { number() } else { id() }, order()).limit(u64::from(limit));
    Ok((fetch(db, &query).await?, last_scanned))
}

/// Returns the filter's conditions on the headers of the event `s`. `value` returns the value of a header.
fn header_condition(dialect: Dialect, filter: &EventFilter<'_>, value: impl Fn(&str) -> Expr) -> Condition {
    let is_correlated = filter.correlation_id.map(|id| {
        let Ok(uuid) = id.trim().parse::<Uuid>() else { return value(CORRELATION_HEADER).eq(id) };
        let spellings = [id.to_owned(), uuid.to_string(), uuid.to_string().to_uppercase()];
        // The first event of a chain has no header, and passes on its own ID.
        value(CORRELATION_HEADER).is_in(spellings).or(Expr::col(("s", "event_id")).eq(dialect.uuid(uuid)))
    });
    Condition::all()
        .add_option(is_correlated)
        .add_option(filter.tenant.map(|tenant| value(TENANT_HEADER).eq(tenant)))
        .add_option(filter.without_tenant.then(|| value(TENANT_HEADER).is_null()))
        .add_option(filter.caused_by.map(|id| value(CAUSATION_HEADER).eq(id.to_string())))
}

/// Returns SQL for the value of a header of the event `o`. It is null if the headers are corrupt.
pub(super) fn header_value(dialect: Dialect, name: &str) -> String {
    header_of(dialect, "o", name)
}

pub(crate) fn header_of(dialect: Dialect, event: &str, name: &str) -> String {
    let extract = format!(r#"json_extract({event}.headers, '$."{name}"')"#);
    match dialect {
        Dialect::Postgres => format!("{event}.headers ->> '{name}'"),
        // The collation of `json_unquote` ignores trailing spaces.
        Dialect::MySql => {
            format!("CASE WHEN json_valid({event}.headers) THEN CAST(json_unquote({extract}) AS BINARY) END")
        }
        Dialect::Sqlite => format!("CASE WHEN json_valid({event}.headers) THEN {extract} END"),
    }
}

/// Returns the value of a header of the event in row `s`.
fn header(dialect: Dialect, name: &str) -> Expr {
    let value = header_value(dialect, name);
    Expr::cust(format!("(SELECT {value} FROM outbox_events o WHERE o.event_id = s.event_id)"))
}

/// Returns the ID of the event that follows the first `count` events emitted since `from`, if there is one.
pub(crate) async fn id_after(
    db: &DatabaseConnection,
    from: DateTime<Utc>,
    count: u64,
) -> Result<Option<Uuid>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql =
        format!("SELECT event_id FROM outbox_events WHERE event_id >= $1 ORDER BY event_id LIMIT 1 OFFSET {count}");
    let statement = dialect.statement(sql, [dialect.uuid(first_id_at(from))]);
    autocommit::fetch_optional(Plan::Custom(db), &statement).await
}

/// Returns the lowest version 7 UUID of the millisecond that contains `time`.
fn first_id_at(time: DateTime<Utc>) -> Uuid {
    Uuid::from_u64_pair(time.timestamp_millis().clamp(0, (1 << 48) - 1).cast_unsigned() << 16, 0)
}

/// Returns the events of one sequence whose numbers are in `range`, and the event that holds the sequence, in order.
pub(crate) async fn timeline(
    db: &DatabaseConnection,
    name: &str,
    id: &str,
    range: RangeInclusive<i64>,
) -> Result<Vec<LoggedEvent>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = LoggedEvent::select();
    query.and_where(Expr::col(("s", "sequence_name")).eq(name)).and_where(Expr::col(("s", "sequence_id")).eq(id));
    query.and_where(Expr::col(("s", "aggregate_sequence")).between(*range.start(), *range.end()));
    let mut events = fetch(db, &query).await?;
    let hold = "SELECT event_id, aggregate_sequence FROM outbox_holds WHERE sequence_name = $1 AND sequence_id = $2";
    let hold = dialect.statement(hold, [name.into(), id.into()]);
    if let Some((event_id, sequence)) = autocommit::fetch_optional::<(Uuid, i64)>(db, &hold).await?
        && !range.contains(&sequence)
    {
        events.extend(find(db, event_id).await?);
    }
    events.sort_by_key(|event| event.aggregate_sequence);
    Ok(events)
}

async fn fetch(db: &DatabaseConnection, query: &SelectStatement) -> Result<Vec<LoggedEvent>, StoreError> {
    autocommit::fetch_all(Plan::Custom(db), &db.get_database_backend().build(query)).await
}

/// Returns the event's status, or `None` if it is not in the log.
pub(crate) async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<LoggedEvent>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = LoggedEvent::select();
    query.and_where(Expr::col(("s", "event_id")).eq(dialect.uuid(event_id)));
    autocommit::fetch_optional(db, &db.get_database_backend().build(&query)).await
}

/// Returns SQL for the earliest `recorded_at` in the batches that some subscription has not read, or else for now.
/// While a subscription protects the log, the result precedes every event.
///
/// Use it in the statement that checks the queue, so that an event that is being published is found in one of them.
pub(crate) fn oldest_unread(dialect: Dialect) -> String {
    let now = dialect.now();
    let epoch = match dialect {
        Dialect::Postgres => "timestamptz 'epoch'",
        Dialect::MySql => "TIMESTAMP '1970-01-01 00:00:00'",
        Dialect::Sqlite => "0",
    };
    // The key has two bounds, because PostgreSQL expects one unknown bound to select a third of the feed.
    let unread = "(SELECT min(s.next_position) FROM outbox_subscriptions s)";
    format!(
        "(SELECT CASE WHEN EXISTS (SELECT 1 FROM outbox_subscriptions s WHERE s.protected_at IS NOT NULL) THEN {epoch}
                 ELSE COALESCE(min(f.oldest_at), {now}) END
          FROM outbox_feed f {}
          WHERE f.first_position BETWEEN {unread} - {MAX_EVENTS} AND {} AND f.next_position > {unread})",
        dialect.force_index("PRIMARY"),
        i64::MAX
    )
}

/// Counts the published events that were recorded before `cutoff` and before every unread event.
pub(crate) async fn count_published_before(db: &DatabaseConnection, cutoff: DateTime<Utc>) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let statement = dialect.statement(format!("SELECT {} AS oldest_at", oldest_unread(dialect)), []);
    let unread: DateTime<Utc> = autocommit::fetch_one(db, &statement).await?;
    let range = Range::between(DateTime::UNIX_EPOCH, Ord::min(cutoff, unread) - TimeDelta::microseconds(1));
    let sql = "AND (SELECT 1 FROM outbox_pending p WHERE p.event_id = e.event_id) IS NULL".to_owned();
    range.count(db, &Filter { sql, values: Vec::new() }).await
}
