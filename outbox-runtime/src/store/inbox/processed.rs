//! Deduplication by event ID (`consumer_processed`).

use chrono::{DateTime, Utc};
use sea_orm::{ConnectionTrait, DbErr};
use uuid::Uuid;

use super::scope::ConsumerScope;
use crate::db::Dialect;

/// The events that a consumer has processed within its retention period.
#[derive(Debug)]
pub(crate) struct ProcessedEvents {
    scope: ConsumerScope,
}

impl ProcessedEvents {
    pub(super) fn new(scope: ConsumerScope) -> Self {
        Self { scope }
    }

    /// Returns whether any instance's cleanup has deleted rows that were newer than `time`.
    pub(crate) async fn has_expired_since(
        &self,
        tx: &impl ConnectionTrait,
        time: DateTime<Utc>,
    ) -> Result<bool, DbErr> {
        let sql = "SELECT 1 FROM consumer_registry WHERE consumer_name = $1 AND expired_before > $2";
        Ok(tx.query_one_raw(self.scope.statement(sql, [self.scope.dialect().timestamp(time)])).await?.is_some())
    }

    pub(crate) async fn contains(&self, tx: &impl ConnectionTrait, event_id: Uuid) -> Result<bool, DbErr> {
        let sql = "SELECT 1 FROM consumer_processed WHERE consumer_name = $1 AND event_id = $2";
        Ok(tx.query_one_raw(self.scope.event_statement(sql, event_id, [])).await?.is_some())
    }

    /// Records an event as processed. Returns `false` if it already was. Requires the aggregate's position lock.
    pub(crate) async fn insert(
        &self,
        tx: &impl ConnectionTrait,
        event_id: Uuid,
        is_skipped: bool,
    ) -> Result<bool, DbErr> {
        let sql = match self.scope.dialect() {
            Dialect::Postgres | Dialect::Sqlite => {
                "INSERT INTO consumer_processed (consumer_name, event_id, skipped) VALUES ($1, $2, $3)
                 ON CONFLICT DO NOTHING"
            }
            // `INSERT IGNORE` hides unrelated errors, and the row count of `ON DUPLICATE KEY` depends on a connection
            // flag. A concurrent insert under another position lock causes a unique violation.
            Dialect::MySql => {
                "INSERT INTO consumer_processed (consumer_name, event_id, skipped) SELECT $1, $2, $3 FROM DUAL
                 WHERE NOT EXISTS (SELECT 1 FROM consumer_processed p WHERE p.consumer_name = $1 AND p.event_id = $2)"
            }
        };
        Ok(tx.execute_raw(self.scope.event_statement(sql, event_id, [is_skipped.into()])).await?.rows_affected() == 1)
    }
}
