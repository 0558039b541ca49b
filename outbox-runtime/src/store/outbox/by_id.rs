//! Statements for a batch of rows that are selected by event ID.

use sea_orm::{DatabaseConnection, Statement};
use uuid::Uuid;

use crate::db::{Dialect, autocommit::Plan, dialect::mysql::uuid_table};

/// Deletes the rows of `table`, aliased as `t`, that have one of `ids` and satisfy `condition`.
pub(crate) fn delete_by_id(dialect: Dialect, table: &str, ids: &[Uuid], condition: &str) -> Statement {
    dialect.statement(delete_by_id_sql(dialect, table, condition), [dialect.uuids(ids)])
}

/// Returns the SQL of [`delete_by_id`], with the IDs in `$1`.
pub(super) fn delete_by_id_sql(dialect: Dialect, table: &str, condition: &str) -> String {
    if dialect == Dialect::MySql {
        format!(
            "DELETE t FROM {} j STRAIGHT_JOIN {table} t FORCE INDEX (PRIMARY) ON t.event_id = j.event_id
             WHERE {condition}",
            uuid_table("$1")
        )
    } else {
        format!("DELETE FROM {table} AS t WHERE {} AND {condition}", dialect.in_list("t.event_id", "$1"))
    }
}

/// Chooses the plan for a batch of `events`.
///
/// A stale plan slows the statement down, which makes the batches grow until they get a custom plan.
pub(super) fn plan_for(db: &DatabaseConnection, events: usize) -> Plan<'_> {
    if events <= 64 { Plan::Cached(db) } else { Plan::Custom(db) }
}
