//! The log's retention, on which all processes of a database must agree.
//!
//! Suppose that one service keeps events for 7 days and another for 30. Either may run the next cleanup, and the first
//! would delete events that the second still needs. Each process therefore advertises its retention, and cleanup
//! applies the longest one. A relay does so in `outbox_relays`, and a service without a relay in `outbox_retentions`.
//! An advertisement expires by the database clock, unless it is renewed.
//!
//! The table `outbox_retentions` has the column `retention_ms`, and also:
//!
//! - `heartbeat_until`: the retention applies until this time.
//!
//! It has one row per duration.

use std::time::Duration;

use sea_orm::{DatabaseConnection, Value};

use crate::db::{Dialect, StoreError, Subquery, autocommit, dialect::millis, group_commit};

/// Returns SQL for the longest retention of any live relay or service in milliseconds, or 0 if there is none.
pub(crate) fn longest_retention(dialect: Dialect) -> String {
    let now = dialect.now();
    let greatest = dialect.greatest();
    // Not a union, because MariaDB only uses cheap subqueries as the bound of an index scan.
    format!(
        "{greatest}((SELECT COALESCE(max(retention_ms), 0) FROM outbox_relays WHERE heartbeat_until > {now}),
           (SELECT COALESCE(max(retention_ms), 0) FROM outbox_retentions WHERE heartbeat_until > {now}))"
    )
}

/// Returns the [`longest_retention`], which is also 0 if `db` has no outbox.
pub(crate) async fn log_retention_ms(db: &DatabaseConnection) -> Result<i64, StoreError> {
    let dialect = Dialect::of(db)?;
    if autocommit::query_one(db, &dialect.table_exists("outbox_retentions")).await?.is_none() {
        return Ok(0);
    }
    let select = dialect.statement(format!("SELECT {}", longest_retention(dialect)), []);
    autocommit::fetch_one(db, &select).await
}

/// Makes a retention apply to every process for `ttl`. Services with the same one share a row, so none releases it.
pub(crate) async fn advertise_retention(
    db: &DatabaseConnection,
    retention_ms: i64,
    ttl: Duration,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let until = dialect.after("$2");
    let sql = format!(
        "INSERT INTO outbox_retentions (retention_ms, heartbeat_until) VALUES ($1, {until}) {}",
        dialect.upsert("retention_ms", &["heartbeat_until"])
    );
    let values: [Value; 2] = [retention_ms.into(), millis(ttl).into()];
    group_commit::execute_chore(db, &dialect.statement(sql, values)).await.map(drop)
}

/// Reports work if the advertisement of a retention is missing or has expired.
pub(crate) fn watch_retention(dialect: Dialect, retention_ms: i64) -> Subquery {
    let now = dialect.now();
    let condition =
        format!("NOT EXISTS (SELECT 1 FROM outbox_retentions WHERE retention_ms = $1 AND heartbeat_until > {now})");
    Subquery::when(&condition, [retention_ms.into()])
}
