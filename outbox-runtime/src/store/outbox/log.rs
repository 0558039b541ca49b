//! Read-only queries on the event log and the publication state of its events.

use chrono::{DateTime, Utc};
use sea_orm::{
    DatabaseConnection, ExprTrait as _, JoinType, QueryResult,
    sea_query::{Expr, Order, Query, SelectStatement},
};
use uuid::Uuid;

use crate::db::{Dialect, StoreError, autocommit};

/// Returns whether a committed event with this ID is in the log.
pub(crate) async fn event_exists(db: &DatabaseConnection, event_id: Uuid) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT event_id FROM outbox_events WHERE event_id = $1";
    Ok(autocommit::query_one(db, &dialect.statement(sql, [dialect.uuid(event_id)])).await?.is_some())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublicationState {
    Pending,
    Published,
    /// The event has not been committed, or cleanup has deleted it.
    Absent,
}

/// Returns the event's state. An event is published if it is in the log and has no pending row.
pub(crate) async fn publication_state(db: &DatabaseConnection, event_id: Uuid) -> Result<PublicationState, StoreError> {
    let dialect = Dialect::of(db)?;
    // In the opposite order, an event that commits between the two queries would appear published.
    let is_logged = event_exists(db, event_id).await?;
    let statement = dialect.statement("SELECT 1 FROM outbox_pending WHERE event_id = $1", [dialect.uuid(event_id)]);
    let is_pending = autocommit::query_one(db, &statement).await?.is_some();
    Ok(match (is_pending, is_logged) {
        (true, _) => PublicationState::Pending,
        (false, true) => PublicationState::Published,
        (false, false) => PublicationState::Absent,
    })
}

/// Filters and pagination for [`list`].
#[derive(Debug)]
pub(crate) struct StatusFilter<'a> {
    pub(crate) aggregate_type: Option<&'a str>,
    pub(crate) aggregate_id: Option<&'a str>,
    pub(crate) event_type: Option<&'a str>,
    /// Lists only unpublished events, oldest first. Otherwise the newest events come first.
    pub(crate) only_unpublished: bool,
    /// A value of `outbox_status.state`.
    pub(crate) state: Option<String>,
    /// The last event of the previous page.
    pub(crate) after: Option<Uuid>,
    pub(crate) limit: u32,
}

/// A row of the `outbox_status` view.
#[derive(Debug)]
pub(crate) struct StatusRow {
    pub(crate) event_id: Uuid,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) aggregate_sequence: i64,
    pub(crate) event_type: String,
    pub(crate) schema_version: i32,
    pub(crate) recorded_at: DateTime<Utc>,
    pub(crate) state: String,
    pub(crate) attempts: i32,
    pub(crate) last_error: Option<String>,
    pub(crate) relay: Option<String>,
}

impl StatusRow {
    /// Starts a query on the view, aliased as `s`.
    fn select() -> SelectStatement {
        let columns = "s.event_id, s.aggregate_type, s.aggregate_id, s.aggregate_sequence, s.event_type,
                       s.schema_version, s.recorded_at, s.state, s.attempts, s.last_error, s.relay";
        let mut query = Query::select();
        query.expr(Expr::cust(columns)).from_as("outbox_status", "s");
        query
    }

    fn decode(dialect: Dialect, row: &QueryResult) -> Result<Self, StoreError> {
        Ok(Self {
            event_id: dialect.get_uuid(row, "event_id")?,
            aggregate_type: row.try_get("", "aggregate_type")?,
            aggregate_id: row.try_get("", "aggregate_id")?,
            aggregate_sequence: row.try_get("", "aggregate_sequence")?,
            event_type: row.try_get("", "event_type")?,
            schema_version: row.try_get("", "schema_version")?,
            recorded_at: dialect.get_timestamp(row, "recorded_at")?,
            state: row.try_get("", "state")?,
            attempts: row.try_get("", "attempts")?,
            last_error: row.try_get("", "last_error")?,
            relay: row.try_get("", "relay")?,
        })
    }
}

/// Returns a page of events ordered by ID, which approximates creation order.
pub(crate) async fn list(db: &DatabaseConnection, filter: &StatusFilter<'_>) -> Result<Vec<StatusRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = StatusRow::select();
    for (column, value) in [
        ("aggregate_type", filter.aggregate_type),
        ("aggregate_id", filter.aggregate_id),
        ("event_type", filter.event_type),
        ("state", filter.state.as_deref()),
    ] {
        query.and_where_option(value.map(|value| Expr::col(("s", column)).eq(value)));
    }
    let after = filter.after.map(|id| dialect.uuid(id));
    if filter.only_unpublished {
        // Drive the query from the pending table to avoid scanning the whole log for a few events.
        query
            .join_as(JoinType::InnerJoin, "outbox_pending", "p", Expr::col(("p", "event_id")).equals(("s", "event_id")))
            .and_where_option(after.map(|id| Expr::col(("p", "event_id")).gt(id)))
            .order_by(("p", "event_id"), Order::Asc);
    } else {
        query
            .and_where_option(after.map(|id| Expr::col(("s", "event_id")).lt(id)))
            .order_by(("s", "event_id"), Order::Desc);
    }
    query.limit(u64::from(filter.limit));
    let statement = db.get_database_backend().build(&query);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    rows.iter().map(|row| StatusRow::decode(dialect, row)).collect()
}

/// Returns the event's status, or `None` if it is not in the log.
pub(crate) async fn find(db: &DatabaseConnection, event_id: Uuid) -> Result<Option<StatusRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = StatusRow::select();
    query.and_where(Expr::col(("s", "event_id")).eq(dialect.uuid(event_id)));
    let row = autocommit::query_one(db, &db.get_database_backend().build(&query)).await?;
    row.map(|row| StatusRow::decode(dialect, &row)).transpose()
}

/// Returns the number of events recorded in the last minute, up to `limit`, and how many of those are pending.
pub(crate) async fn count_recent(db: &DatabaseConnection, limit: u64) -> Result<(u64, u64), StoreError> {
    let dialect = Dialect::of(db)?;
    let cutoff = format!("{} - {}", dialect.now(), dialect.interval("60000"));
    // PostgreSQL's clock is volatile, so it can only bound an index scan from inside a subquery.
    let cutoff = if dialect == Dialect::Postgres { format!("(SELECT {cutoff})") } else { cutoff };
    let sql = format!(
        "SELECT count(*) AS recorded, count(p.event_id) AS pending
         FROM (SELECT event_id FROM outbox_events WHERE recorded_at > {cutoff} ORDER BY recorded_at DESC LIMIT $1) e
         LEFT JOIN outbox_pending p ON p.event_id = e.event_id"
    );
    let statement = dialect.statement(sql, [i64::try_from(limit).unwrap_or(i64::MAX).into()]);
    let row = autocommit::query_one(db, &statement).await?.ok_or(StoreError::NotMigrated)?;
    Ok((get_count(&row, "recorded")?, get_count(&row, "pending")?))
}

/// Counts the published events that were recorded before `cutoff`.
pub(crate) async fn count_published_before(db: &DatabaseConnection, cutoff: DateTime<Utc>) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT count(e.event_id) AS event_count
               FROM outbox_events e LEFT JOIN outbox_pending p ON p.event_id = e.event_id
               WHERE p.event_id IS NULL AND e.recorded_at < $1";
    let row = autocommit::query_one(db, &dialect.statement(sql, [dialect.timestamp(cutoff)])).await?;
    get_count(&row.ok_or(StoreError::NotMigrated)?, "event_count")
}

fn get_count(row: &QueryResult, column: &str) -> Result<u64, StoreError> {
    Ok(u64::try_from(row.try_get::<i64>("", column)?).unwrap_or(0))
}
