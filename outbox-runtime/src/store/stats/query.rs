//! Helpers shared by the statistics queries.

use std::time::Duration;

use sea_orm::{DatabaseConnection, DbErr, FromQueryResult, QueryResult, Value};

use crate::db::{Dialect, StoreError, autocommit};

pub(super) async fn fetch(
    db: &DatabaseConnection,
    sql: &str,
    values: &[Value],
) -> Result<Vec<QueryResult>, StoreError> {
    let statement = Dialect::of(db)?.statement(sql, values.to_vec());
    autocommit::query_all(db, || statement.clone()).await
}

/// Runs a query that always returns one row.
pub(super) async fn fetch_one(db: &DatabaseConnection, sql: &str) -> Result<QueryResult, StoreError> {
    fetch(db, sql, &[]).await?.into_iter().next().ok_or(StoreError::NotMigrated)
}

pub(super) async fn fetch_as<T: FromQueryResult>(db: &DatabaseConnection, sql: &str) -> Result<Vec<T>, StoreError> {
    let rows = fetch(db, sql, &[]).await?;
    rows.iter().map(|row| T::from_query_result(row, "").map_err(StoreError::from)).collect()
}

/// Returns SQL for the milliseconds from `start` to `end` as a signed 64-bit integer.
pub(super) fn millis_between(dialect: Dialect, start: &str, end: &str) -> String {
    match dialect {
        Dialect::Postgres => format!("CAST(EXTRACT(EPOCH FROM {end} - {start}) * 1000 AS bigint)"),
        Dialect::MySql => format!("CAST(TIMESTAMPDIFF(MICROSECOND, {start}, {end}) DIV 1000 AS SIGNED)"),
        Dialect::Sqlite => format!("({end} - {start}) / 1000"),
    }
}

/// Returns SQL for the milliseconds since `timestamp` by the database clock.
pub(super) fn millis_since(dialect: Dialect, timestamp: &str) -> String {
    millis_between(dialect, timestamp, dialect.now())
}

/// Reads a signed 64-bit column. `NULL` and negative values become zero.
pub(super) fn get_unsigned(row: &QueryResult, column: &str) -> Result<u64, DbErr> {
    let value: Option<i64> = row.try_get("", column)?;
    Ok(u64::try_from(value.unwrap_or(0)).unwrap_or(0))
}

/// Reads the `age_ms` column.
pub(super) fn get_age(row: &QueryResult) -> Result<Duration, DbErr> {
    get_unsigned(row, "age_ms").map(Duration::from_millis)
}
