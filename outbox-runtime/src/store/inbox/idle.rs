//! The statements that the idle consumers of a process [share](crate::db::batch).

use std::collections::HashMap;

use sea_orm::{DatabaseConnection, Statement};
use serde_json::json;

use super::{
    registry::{self, Entry, WITH_LEASE},
    tables::Table,
};
use crate::db::{
    Dialect, Params, Row as _, autocommit,
    batch::{Replies, Request},
    dialect::json_list,
};

/// Returns the condition that the consumer `r` has a parked event.
fn has_parked(dialect: Dialect) -> String {
    // Without an order, PostgreSQL may scan the events of other consumers. With one, MySQL sorts.
    let order = if dialect == Dialect::Postgres { "ORDER BY p.event_id" } else { "" };
    format!("((SELECT 1 FROM consumer_parked p WHERE p.consumer_name = r.consumer_name {order} LIMIT 1) IS NOT NULL)")
}

/// A consumer's row, and whether anything else needs its attention.
#[derive(Clone, Debug)]
pub(crate) struct Summary {
    pub(crate) entry: Entry,
    /// Whether no event is parked and no declared table was recreated.
    pub(crate) is_clear: bool,
}

/// Requests a [`Summary`].
pub(crate) struct Summarize {
    pub(crate) consumer: String,
    pub(crate) tables: Vec<Table>,
}

impl Summarize {
    fn statement(dialect: Dialect, requests: &[Self]) -> Statement {
        let mut params = Params::default();
        let names = params.bind(dialect.list(requests.iter().map(|request| request.consumer.clone())));
        let rows =
            registry::select(dialect, WITH_LEASE, &format!("WHERE {}", dialect.in_list("consumer_name", &names)));
        let tables: Vec<_> = requests
            .iter()
            .flat_map(|request| &request.tables)
            .map(|table| json!([table.quoted(dialect), table.schema, table.name, table.to_string()]))
            .collect();
        let has_recreated = if dialect == Dialect::Postgres && !tables.is_empty() {
            // This is the condition of `Tables::find_recreated`.
            format!(
                "r.consumer_name IN (SELECT t.consumer_name FROM consumer_tables t, jsonb_array_elements({}::jsonb) d
                   WHERE t.table_name = CASE WHEN d ->> 1 = current_schema()::text THEN d ->> 2 ELSE d ->> 3 END
                     AND t.table_id <> to_regclass(d ->> 0))",
                params.bind(json_list(tables))
            )
        } else {
            "false".to_owned()
        };
        dialect.statement(
            format!("SELECT r.*, NOT ({} OR {has_recreated}) AS is_clear FROM ({rows}) r", has_parked(dialect)),
            params.0,
        )
    }
}

impl Request for Summarize {
    type Reply = Summary;

    fn run<'a>(db: &'a DatabaseConnection, requests: &'a [Self]) -> Replies<'a, Summary> {
        Box::pin(async move {
            let statement = Self::statement(Dialect::of(db)?, requests);
            let mut found = HashMap::new();
            for row in autocommit::query_all(db, || statement.clone()).await? {
                // A consumer with a corrupt record gets the error from its own query.
                if let Ok(entry) = Entry::decode(&row) {
                    found.insert(entry.name.clone(), Summary { entry, is_clear: row.get("is_clear")? });
                }
            }
            Ok(requests.iter().map(|request| found.get(&request.consumer).cloned()).collect())
        })
    }
}
