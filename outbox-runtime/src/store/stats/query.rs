//! Helpers shared by the statistics queries.

use sea_orm::{DatabaseConnection, Value};

use crate::db::{Dialect, FromRow, StoreError, autocommit};

pub(in crate::store) async fn fetch<T: FromRow>(
    db: &DatabaseConnection,
    sql: &str,
    values: &[Value],
) -> Result<Vec<T>, StoreError> {
    let statement = Dialect::of(db)?.statement(sql, values.to_vec());
    autocommit::fetch_all(db, &statement).await
}

/// Runs a query that always returns one row.
pub(super) async fn fetch_one<T: FromRow>(
    db: &DatabaseConnection,
    sql: &str,
    values: &[Value],
) -> Result<T, StoreError> {
    let statement = Dialect::of(db)?.statement(sql, values.to_vec());
    autocommit::fetch_one(db, &statement).await
}

/// Returns SQL for the milliseconds since `start` by the database clock, as a signed 64-bit integer.
pub(super) fn millis_since(dialect: Dialect, start: &str) -> String {
    let now = dialect.now();
    match dialect {
        Dialect::Postgres => format!("CAST(EXTRACT(EPOCH FROM {now} - {start}) * 1000 AS bigint)"),
        Dialect::MySql => format!("CAST(TIMESTAMPDIFF(MICROSECOND, {start}, {now}) DIV 1000 AS SIGNED)"),
        Dialect::Sqlite => format!("({now} - {start}) / 1000"),
    }
}

/// Returns a `WHERE` clause that avoids the scan of an empty `table`, which never shrinks on PostgreSQL. `EXISTS` can
/// use an index.
pub(super) fn skip_if_empty(dialect: Dialect, table: &str) -> String {
    if dialect == Dialect::Postgres { format!("WHERE (SELECT EXISTS (SELECT 1 FROM {table}))") } else { String::new() }
}
