//! Parameter binding shared by all inbox queries.

use std::sync::Arc;

use sea_orm::{DatabaseConnection, Statement, Value};
use uuid::Uuid;

use crate::db::{Dialect, StoreError};

/// An aggregate's type and ID.
pub(crate) type AggregateRef<'a> = (&'a str, &'a str);

/// Builds statements in which `$1` is the name of one consumer.
#[derive(Clone, Debug)]
pub(super) struct ConsumerScope {
    dialect: Dialect,
    consumer: Arc<str>,
}

impl ConsumerScope {
    pub(super) fn new(db: &DatabaseConnection, consumer: &str) -> Result<Self, StoreError> {
        Ok(Self { dialect: Dialect::of(db)?, consumer: consumer.into() })
    }

    pub(super) fn dialect(&self) -> Dialect {
        self.dialect
    }

    pub(super) fn consumer(&self) -> &str {
        &self.consumer
    }

    /// Binds `values` from `$2` onwards.
    pub(super) fn statement(&self, sql: impl Into<String>, values: impl IntoIterator<Item = Value>) -> Statement {
        self.dialect.statement(sql, [Value::from(self.consumer())].into_iter().chain(values))
    }

    /// Binds the event ID to `$2` and `values` from `$3` onwards.
    pub(super) fn event_statement(
        &self,
        sql: impl Into<String>,
        event_id: Uuid,
        values: impl IntoIterator<Item = Value>,
    ) -> Statement {
        self.statement(sql, [self.dialect.uuid(event_id)].into_iter().chain(values))
    }

    /// Binds the aggregate's type to `$2`, its ID to `$3` and `values` from `$4` onwards.
    pub(super) fn aggregate_statement(
        &self,
        sql: impl Into<String>,
        (aggregate_type, aggregate_id): AggregateRef<'_>,
        values: impl IntoIterator<Item = Value>,
    ) -> Statement {
        self.statement(sql, [Value::from(aggregate_type), Value::from(aggregate_id)].into_iter().chain(values))
    }
}

/// Returns the condition that row `q` of `consumer_parked` belongs to the consumer and an aggregate. The arguments are
/// SQL expressions. On PostgreSQL, the collation selects the `consumer_parked_order` index.
pub(super) fn parked_for(dialect: Dialect, aggregate_type: &str, aggregate_id: &str) -> String {
    let collation = if dialect == Dialect::Postgres { r#" COLLATE "C""# } else { "" };
    format!(
        "q.consumer_name = $1{collation} AND q.aggregate_type = {aggregate_type} AND q.aggregate_id = {aggregate_id}"
    )
}
