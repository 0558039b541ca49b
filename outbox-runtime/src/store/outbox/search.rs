//! Searches the log by columns that have no index, such as the event type.
//!
//! An index by event type would slow every save for the sake of a rare search, so the log has none. A search for a type
//! reads all events instead, because an aggregate may have stored a type that it does not declare today.
//!
//! Each statement examines one page of an index, so a search finishes under a statement timeout however large the log
//! is. It sees every event that was committed before it began, unless cleanup deletes that event meanwhile.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, Value};
use uuid::Uuid;

use crate::db::{
    Dialect, FromRow, Params, StoreError,
    autocommit::{self, Plan},
};

/// How many events one statement examines.
const PAGE_ROWS: u64 = 2_000;

/// The sequence names that a search covers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope<'a> {
    All,
    Only(&'a BTreeSet<String>),
}

/// Returns whether an event `e` in `scope` satisfies `condition`, whose parameters are `values`.
///
/// The condition can use `event_id`, `event_type`, `producer_id` and `recorded_at`.
pub(crate) async fn exists(
    db: &DatabaseConnection,
    scope: Scope<'_>,
    condition: &str,
    values: &[Value],
) -> Result<bool, StoreError> {
    // The order of IDs is close to that of the rows on disk, so it is the faster way to read everything.
    let Scope::Only(names) = scope else {
        return Ok(newest::<i64>(db, "e.aggregate_sequence", condition, values).await?.is_some());
    };
    for name in names {
        if exists_under(db, name, condition, values).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns whether a sequence with this name had an event of this type at `until`.
pub(crate) async fn has_type(
    db: &DatabaseConnection,
    sequence_name: &str,
    event_type: &str,
    until: DateTime<Utc>,
) -> Result<bool, StoreError> {
    let values = [event_type.into(), Dialect::of(db)?.timestamp(until)];
    exists_under(db, sequence_name, "e.event_type = $1 AND e.recorded_at <= $2", &values).await
}

/// Finds each sequence name in `table` with one index lookup, whereas `SELECT DISTINCT` can read the whole index.
pub(crate) async fn sequence_names(db: &DatabaseConnection, table: &str) -> Result<BTreeSet<String>, StoreError> {
    let sql = format!("SELECT sequence_name FROM {table} WHERE sequence_name > $1 ORDER BY sequence_name LIMIT 1");
    let mut names = BTreeSet::new();
    let mut last = String::new();
    loop {
        let statement = Dialect::of(db)?.statement(sql.clone(), [last.into()]);
        let Some(name) = autocommit::fetch_optional::<String>(db, &statement).await? else { return Ok(names) };
        names.insert(name.clone());
        last = name;
    }
}

/// A matching event of a page, or else its last event.
#[derive(FromRow)]
struct PageResult {
    sequence_id: String,
    aggregate_sequence: i64,
    is_match: bool,
    examined: u64,
}

/// Searches the sequences with this name.
async fn exists_under(
    db: &DatabaseConnection,
    name: &str,
    condition: &str,
    values: &[Value],
) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let index = dialect.force_index("outbox_events_sequence");
    let mut after = (String::new(), 0_i64);
    loop {
        let mut params = Params(values.to_vec());
        let (name, id, number) = (params.bind(name), params.bind(after.0), params.bind(after.1));
        let follows = dialect.follows(["e.sequence_id", "e.aggregate_sequence"], [&id, &number]);
        let sql = format!(
            "SELECT e.sequence_id, e.aggregate_sequence, ({condition}) IS TRUE AS is_match, count(*) OVER () AS examined
             FROM (SELECT e.sequence_id, e.aggregate_sequence, e.event_id, e.event_type, e.producer_id, e.recorded_at
                   FROM outbox_events e {index} WHERE e.sequence_name = {name} AND {follows}
                   ORDER BY e.sequence_id, e.aggregate_sequence LIMIT {PAGE_ROWS}) e
             ORDER BY 3 DESC, 1 DESC, 2 DESC LIMIT 1"
        );
        let statement = dialect.statement(sql, params.0);
        match autocommit::fetch_optional::<PageResult>(Plan::Custom(db), &statement).await? {
            // A short page ends the search, because a busy aggregate might never yield an empty one.
            Some(row) if !row.is_match && row.examined == PAGE_ROWS => {
                after = (row.sequence_id, row.aggregate_sequence);
            }
            last => return Ok(last.is_some_and(|row| row.is_match)),
        }
    }
}

/// Returns `columns` of the event `e` with the highest ID that satisfies `condition`.
pub(crate) async fn newest<T: FromRow + Send>(
    db: &DatabaseConnection,
    columns: &str,
    condition: &str,
    values: &[Value],
) -> Result<Option<T>, StoreError> {
    let mut pages = Pages::new(db, condition, values);
    while let Some(mut rows) = pages.next(columns, "ORDER BY e.event_id DESC LIMIT 1").await? {
        if let Some(row) = rows.pop() {
            return Ok(Some(row));
        }
    }
    Ok(None)
}

/// A pass through the whole log, from the highest ID to the lowest.
pub(crate) struct Pages<'a> {
    db: &'a DatabaseConnection,
    condition: &'a str,
    values: &'a [Value],
    /// The highest ID of the next page, or `None` after the last page.
    highest: Option<Uuid>,
}

impl<'a> Pages<'a> {
    pub(crate) fn new(db: &'a DatabaseConnection, condition: &'a str, values: &'a [Value]) -> Self {
        Self { db, condition, values, highest: Some(Uuid::from_u128(u128::MAX)) }
    }

    /// Selects `columns` from the matching events of the next page. `suffix` ends the statement.
    pub(crate) async fn next<T: FromRow + Send>(
        &mut self,
        columns: &str,
        suffix: &str,
    ) -> Result<Option<Vec<T>>, StoreError> {
        let Some(highest) = self.highest else { return Ok(None) };
        let dialect = Dialect::of(self.db)?;
        let table = format!("outbox_events e {}", dialect.force_index("PRIMARY"));
        let sql =
            format!("SELECT e.event_id FROM {table} WHERE e.event_id <= $1 ORDER BY 1 DESC LIMIT 1 OFFSET {PAGE_ROWS}");
        let boundary = dialect.statement(sql, [dialect.uuid(highest)]);
        self.highest = autocommit::fetch_optional(Plan::Custom(self.db), &boundary).await?;

        let mut params = Params(self.values.to_vec());
        let upper = params.bind(dialect.uuid(highest));
        let lower = self.highest.map(|id| format!("AND e.event_id > {}", params.bind(dialect.uuid(id))));
        // `IS TRUE` keeps the planner from using another index for the condition.
        let sql = format!(
            "SELECT {columns} FROM {table} WHERE e.event_id <= {upper} {} AND ({}) IS TRUE {suffix}",
            lower.unwrap_or_default(),
            self.condition
        );
        autocommit::fetch_all(Plan::Custom(self.db), &dialect.statement(sql, params.0)).await.map(Some)
    }
}
