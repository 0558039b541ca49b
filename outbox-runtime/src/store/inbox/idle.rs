//! The statements that the idle consumers of a process [share](crate::db::batch).

use std::collections::HashMap;

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, Statement};
use serde_json::json;
use tokio::time::sleep;

use super::{
    registry::{self, Entry, WITH_LEASE},
    tables::Table,
};
use crate::db::{
    Dialect, Params, Row as _, autocommit,
    batch::{self, Replies, Request},
    dialect::json_list,
    group_commit, tick,
};

/// Returns the condition that the consumer `r` has a parked event.
fn has_parked(dialect: Dialect) -> String {
    // Without an order, PostgreSQL may scan the events of other consumers. With one, MySQL sorts.
    let order = if dialect == Dialect::Postgres { "ORDER BY p.event_id" } else { "" };
    format!(
        "((SELECT 1 FROM outbox_consumer_parked p WHERE p.consumer_name = r.consumer_name {order} LIMIT 1) IS NOT NULL)"
    )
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
                "r.consumer_name IN (SELECT t.consumer_name
                 FROM outbox_consumer_tables t, jsonb_array_elements({}::jsonb) d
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

/// Like [`Registry::advance`](registry::Registry::advance), but skips a row that is locked or has parked events. One may
/// have been parked and acknowledged since the [`Summary`] was read.
///
/// Returns `false` if the caller must run its own statements. That is always so on MySQL, where an update can neither
/// skip locked rows nor read the parked events without locking them.
pub(crate) async fn advance(db: &DatabaseConnection, entry: &mut Entry, time: DateTime<Utc>) -> bool {
    let request = Advance {
        consumer: entry.name.clone(),
        record: entry.stored_record.clone(),
        server: entry.record.server(),
        time,
    };
    let is_written = match Dialect::of(db).ok() {
        Some(Dialect::Postgres) => batch::submit(db, request).await,
        Some(Dialect::Sqlite) => {
            sleep(tick::until_writes()).await;
            group_commit::execute(db, request.into_sqlite()).await.map(|rows| rows > 0)
        }
        _ => None,
    };
    if is_written == Some(true) {
        entry.applied_until = Some(time);
    }
    is_written.is_some()
}

struct Advance {
    consumer: String,
    record: String,
    server: i64,
    time: DateTime<Utc>,
}

impl Advance {
    fn into_sqlite(self) -> Statement {
        let sql = format!(
            "UPDATE outbox_consumer_registry AS r SET applied_until = $3
             WHERE consumer_name = $1 AND record = $2 AND (applied_until IS NULL OR applied_until < $3)
               AND NOT {}",
            has_parked(Dialect::Sqlite)
        );
        Dialect::Sqlite.statement(sql, [self.consumer.into(), self.record.into(), Dialect::Sqlite.timestamp(self.time)])
    }
}

impl Request for Advance {
    /// Whether the row was written.
    type Reply = bool;

    fn run<'a>(db: &'a DatabaseConnection, requests: &'a [Self]) -> Replies<'a, bool> {
        let sql = format!(
            "UPDATE outbox_consumer_registry u SET applied_until = due.reached
             FROM (SELECT r.consumer_name, (d ->> 3)::timestamptz AS reached, number
               FROM outbox_consumer_registry r, jsonb_array_elements($1::jsonb) WITH ORDINALITY AS j (d, number)
               WHERE r.consumer_name = d ->> 0 AND r.record = d ->> 1 AND {} = (d ->> 2)::bigint
                 AND (r.applied_until IS NULL OR r.applied_until < (d ->> 3)::timestamptz) AND NOT {}
               FOR NO KEY UPDATE OF r SKIP LOCKED) due
             WHERE u.consumer_name = due.consumer_name RETURNING due.number",
            Dialect::Postgres.server(),
            has_parked(Dialect::Postgres)
        );
        let rows = requests.iter().map(|one| json!([one.consumer, one.record, one.server, one.time.to_rfc3339()]));
        let statement = Dialect::Postgres.statement(sql, [json_list(rows)]);
        Box::pin(async move {
            let written: Vec<i64> = autocommit::fetch_all(db, &statement).await?;
            Ok((1_i64..).take(requests.len()).map(|number| Some(written.contains(&number))).collect())
        })
    }
}
