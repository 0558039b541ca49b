//! The settings that decide what a consumer's positions and inbox prove (`consumer_policies`).

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, FromQueryResult};

use super::scope::ConsumerScope;
use crate::db::{Dialect, StoreError, autocommit};

#[derive(Clone, Copy, Debug, PartialEq, Eq, FromQueryResult)]
pub(crate) struct Policy {
    pub(crate) is_ordered: bool,
    pub(crate) joins_mid_stream: bool,
    /// 0 if inbox rows do not expire.
    pub(crate) retention_ms: i64,
}

/// Returns each policy that the consumer has run with, and the time of its first start with it, oldest first.
pub(crate) async fn list(db: &DatabaseConnection, consumer: &str) -> Result<Vec<(Policy, DateTime<Utc>)>, StoreError> {
    let scope = ConsumerScope::new(db, consumer)?;
    let sql = "SELECT is_ordered, joins_mid_stream, retention_ms, since FROM consumer_policies
               WHERE consumer_name = $1 ORDER BY since";
    let mut policies = Vec::new();
    for row in autocommit::query_all(db, || scope.statement(sql, [])).await? {
        policies.push((Policy::from_query_result(&row, "")?, scope.dialect().get_timestamp(&row, "since")?));
    }
    Ok(policies)
}

/// Records that the consumer runs with `policy`. Writes nothing if it has done so before.
pub(crate) async fn record(db: &DatabaseConnection, consumer: &str, policy: Policy) -> Result<(), StoreError> {
    if list(db, consumer).await?.iter().any(|(known, _)| *known == policy) {
        return Ok(());
    }
    let scope = ConsumerScope::new(db, consumer)?;
    let into = format!(
        "INTO consumer_policies (consumer_name, is_ordered, joins_mid_stream, retention_ms, since)
         VALUES ($1, $2, $3, $4, {})",
        scope.dialect().now()
    );
    let sql = match scope.dialect() {
        Dialect::MySql => format!("INSERT IGNORE {into}"),
        Dialect::Postgres | Dialect::Sqlite => format!("INSERT {into} ON CONFLICT DO NOTHING"),
    };
    let statement =
        scope.statement(sql, [policy.is_ordered.into(), policy.joins_mid_stream.into(), policy.retention_ms.into()]);
    autocommit::execute(db, &statement).await.map(drop)
}
