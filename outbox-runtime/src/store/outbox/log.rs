//! What an operator reads of the log: which events there are, and where each stands.

use chrono::{DateTime, Utc};
use sea_orm::{
    DatabaseConnection, DbErr, ExprTrait as _, QueryResult,
    sea_query::{Expr, Order, Query, SelectStatement},
};
use uuid::Uuid;

use super::replays::Selected;
use crate::{
    db::{StoreError, autocommit},
    retention::{archive, archive::ArchivedEvent},
    store::dialect::Dialect,
};

/// Which rows of the log are wanted.
#[derive(Clone, Debug, Default)]
pub(crate) struct Wanted {
    pub(crate) aggregate_type: Option<String>,
    pub(crate) aggregate_id: Option<String>,
    pub(crate) event_type: Option<String>,
    /// Those not published, oldest first; else all, newest first.
    pub(crate) is_unpublished: bool,
    /// As the view says it.
    pub(crate) state: Option<String>,
    /// Those behind this one, in the order of the list.
    pub(crate) behind: Option<Uuid>,
    pub(crate) most: u32,
}

/// A row of the view `outbox_status`.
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

/// In the order of their ids, which is nearly that of their making.
pub(crate) async fn list(db: &DatabaseConnection, wanted: &Wanted) -> Result<Vec<StatusRow>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = status();
    let (of, direction) =
        if wanted.is_unpublished { (Expr::col(("p", "event_id")), Order::Asc) } else { (id(), Order::Desc) };
    if wanted.is_unpublished {
        // From the queue, so that a log of years is not looked through for the few that are left.
        query.join_as(
            sea_orm::JoinType::InnerJoin,
            "outbox_pending",
            "p",
            Expr::col(("p", "event_id")).equals(("s", "event_id")),
        );
    }
    for (column, value) in [
        ("aggregate_type", &wanted.aggregate_type),
        ("aggregate_id", &wanted.aggregate_id),
        ("event_type", &wanted.event_type),
        ("state", &wanted.state),
    ] {
        if let Some(value) = value {
            query.and_where(Expr::col(("s", column)).eq(value.as_str()));
        }
    }
    if let Some(behind) = wanted.behind {
        let behind = dialect.uuid(behind);
        query.and_where(if wanted.is_unpublished { of.clone().gt(behind) } else { of.clone().lt(behind) });
    }
    query.order_by_expr(of, direction).limit(u64::from(wanted.most));
    rows(db, dialect, &query).await
}

/// An event, all that the tables hold of it, and where it stands. `None`: the log does not have it.
pub(crate) async fn find(
    db: &DatabaseConnection,
    event_id: Uuid,
) -> Result<Option<(StatusRow, ArchivedEvent)>, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = status();
    query.and_where(id().eq(dialect.uuid(event_id)));
    let Some(row) = rows(db, dialect, &query).await?.into_iter().next() else { return Ok(None) };
    let (events, problem) = archive::rows(db, dialect, &[event_id]).await?;
    match (events.into_iter().next(), problem) {
        (Some(event), _) => Ok(Some((row, event))),
        (None, Some(found)) => Err(StoreError::Corrupt { table: "outbox_events", found }),
        // Cleanup was faster.
        (None, None) => Ok(None),
    }
}

/// Events recorded in the last minute, and how many of them wait. At most so many are looked at.
pub(crate) async fn recent(db: &DatabaseConnection, most: u64) -> Result<(u64, u64), StoreError> {
    let dialect = Dialect::of(db)?;
    let rows = autocommit::query_all(db, || {
        dialect.statement(dialect.survey().recent, [i64::try_from(most).unwrap_or(i64::MAX).into()])
    })
    .await?;
    let row = rows.first().ok_or(StoreError::NotMigrated)?;
    let number = |column| Ok::<_, DbErr>(u64::try_from(row.try_get::<i64>("", column)?).unwrap_or(0));
    Ok((number("recorded")?, number("waiting")?))
}

/// How many events a replay would send.
pub(crate) async fn selected(db: &DatabaseConnection, of: &Selected) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let mut query = counted();
    let texts =
        [("aggregate_type", &of.aggregate_type), ("aggregate_id", &of.aggregate_id), ("event_type", &of.event_type)];
    for (column, value) in texts {
        if let Some(value) = value {
            query.and_where(Expr::col(("e", column)).eq(value.as_str()));
        }
    }
    let (sequence, recorded) = (Expr::col(("e", "aggregate_sequence")), Expr::col(("e", "recorded_at")));
    query.and_where_option(of.first_sequence.map(|first| sequence.clone().gte(first)));
    query.and_where_option(of.last_sequence.map(|last| sequence.lte(last)));
    query.and_where_option(of.recorded_from.map(|from| recorded.clone().gte(dialect.instant(from))));
    query.and_where_option(of.recorded_until.map(|until| recorded.lt(dialect.instant(until))));
    number(db, &query).await
}

/// How many published events were recorded before.
pub(crate) async fn published_before(db: &DatabaseConnection, instant: DateTime<Utc>) -> Result<u64, StoreError> {
    let mut query = counted();
    query
        .left_join("outbox_pending", Expr::col(("outbox_pending", "event_id")).equals(("e", "event_id")))
        .and_where(Expr::col(("outbox_pending", "event_id")).is_null())
        .and_where(Expr::col(("e", "recorded_at")).lt(Dialect::of(db)?.instant(instant)));
    number(db, &query).await
}

fn counted() -> SelectStatement {
    let mut query = Query::select();
    query.expr_as(Expr::col(("e", "event_id")).count(), "events").from_as("outbox_events", "e");
    query
}

async fn number(db: &DatabaseConnection, query: &SelectStatement) -> Result<u64, StoreError> {
    let row =
        autocommit::query_one(db, &db.get_database_backend().build(query)).await?.ok_or(StoreError::NotMigrated)?;
    Ok(u64::try_from(row.try_get::<i64>("", "events")?).unwrap_or(0))
}

fn id() -> Expr {
    Expr::col(("s", "event_id"))
}

fn status() -> SelectStatement {
    let mut query = Query::select();
    for column in [
        "event_id",
        "aggregate_type",
        "aggregate_id",
        "aggregate_sequence",
        "event_type",
        "schema_version",
        "recorded_at",
        "state",
        "attempts",
        "last_error",
        "relay",
    ] {
        query.column(("s", column));
    }
    query.from_as("outbox_status", "s");
    query
}

async fn rows(
    db: &DatabaseConnection,
    dialect: Dialect,
    query: &SelectStatement,
) -> Result<Vec<StatusRow>, StoreError> {
    let statement = db.get_database_backend().build(query);
    let rows = autocommit::query_all(db, || statement.clone()).await?;
    Ok(rows.iter().map(|row| status_row(dialect, row)).collect::<Result<_, _>>()?)
}

fn status_row(dialect: Dialect, row: &QueryResult) -> Result<StatusRow, DbErr> {
    Ok(StatusRow {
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
