//! The statements of an idle consumer: what the watch reads of its row, and the progress that read models
//! [share](crate::db::batch).

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::{DatabaseConnection, Statement};
use serde_json::json;
use tokio::time::sleep;
use uuid::Uuid;

use super::{
    registry::{Entry, WITH_LEASE},
    tables::Table,
};
use crate::db::{
    Dialect, Params, Reading, Subquery, autocommit,
    batch::{self, Replies, Request},
    dialect::json_list,
    group_commit, tick,
};

/// The condition that the index `r` has a document to send. Only a role with an index may read that table.
const HAS_STALE: &str = "((SELECT 1 FROM outbox_consumer_documents s
    WHERE s.consumer_name = r.consumer_name AND s.stale_since IS NOT NULL LIMIT 1) IS NOT NULL)";
/// A lease with less time left counts as a change, so that a standby can wait for its exact end.
const LEASE_MARGIN: TimeDelta = TimeDelta::milliseconds(1_500);

/// Returns the condition that the consumer `r` has a parked event.
fn has_parked(dialect: Dialect) -> String {
    // Without an order, PostgreSQL may scan the events of other consumers. With one, MySQL sorts.
    let order = if dialect == Dialect::Postgres { "ORDER BY p.event_id" } else { "" };
    format!(
        "((SELECT 1 FROM outbox_consumer_parked p WHERE p.consumer_name = r.consumer_name {order} LIMIT 1) IS NOT NULL)"
    )
}

/// A row that the watch has found unchanged.
#[derive(Debug)]
pub(crate) struct Confirmed {
    pub(crate) entry: Entry,
    /// Whether no event is parked, no document is stale and no declared table was recreated.
    pub(crate) is_clear: bool,
}

impl Confirmed {
    /// Applies a reading of [`watch`]. Returns `None` if the row has changed.
    pub(crate) fn new(mut entry: Entry, reading: Reading) -> Option<Self> {
        entry.confirm(reading.clock);
        (!reading.is_due()).then_some(Self { entry, is_clear: reading.value.is_none() })
    }
}

/// Returns a subquery that is zero if the row differs from `entry`. Progress counts once it has passed `started_at`.
///
/// With the `tables` of a live read model, it also establishes [`Confirmed::is_clear`].
pub(crate) fn watch(dialect: Dialect, entry: &Entry, started_at: DateTime<Utc>, tables: Option<&[Table]>) -> Subquery {
    let mut params = Params::default();
    let name = params.bind(entry.name.as_str());
    let mut obstacles = Vec::new();
    if let Some(tables) = tables {
        obstacles.push(has_parked(dialect));
        obstacles.extend(entry.record.is_index().then(|| HAS_STALE.to_owned()));
        if dialect == Dialect::Postgres && !tables.is_empty() {
            let rows = tables.iter().map(|one| json!([one.quoted(dialect), one.schema, one.name, one.to_string()]));
            // This is the condition of `Tables::find_recreated`.
            obstacles.push(format!(
                "EXISTS (SELECT 1 FROM outbox_consumer_tables t, jsonb_array_elements({}::jsonb) d
                   WHERE t.table_name = CASE WHEN d ->> 1 = current_schema()::text THEN d ->> 2 ELSE d ->> 3 END
                     AND t.consumer_name = {name} AND t.table_id <> to_regclass(d ->> 0))",
                params.bind(json_list(rows))
            ));
        }
    }
    let is_obstructed = if obstacles.is_empty() { "1 = 1".to_owned() } else { obstacles.join(" OR ") };
    let sql = format!(
        "CASE WHEN NOT EXISTS (SELECT 1 FROM outbox_consumer_registry WHERE consumer_name = {name} AND record = {}
             AND {} = {} AND (paused_at IS NOT NULL) = {} AND COALESCE(reader_id, {}) = {}
             AND (({WITH_LEASE} > {}) IS TRUE) = {} AND ((applied_until > {}) IS TRUE) = {}) THEN 0
         ELSE (SELECT 1 FROM outbox_consumer_registry r WHERE r.consumer_name = {name} AND ({is_obstructed})) END",
        params.bind(entry.stored_record.as_str()),
        dialect.server(),
        params.bind(entry.record.server()),
        params.bind(entry.is_paused),
        params.bind(dialect.uuid(Uuid::nil())),
        params.bind(dialect.uuid(entry.reader.unwrap_or_default())),
        dialect.after(&LEASE_MARGIN.num_milliseconds().to_string()),
        params.bind(entry.is_leased()),
        params.bind(dialect.timestamp(started_at)),
        params.bind(entry.applied_until > Some(started_at)),
    );
    Subquery::new(sql, params.0)
}

/// Like [`Registry::advance`](registry::Registry::advance), but skips a row that is locked, or has parked events or
/// stale documents. An event may have been processed and acknowledged since the row was [`Confirmed`].
///
/// Returns `false` if the caller must run its own statements. That is always so on MySQL, where an update can neither
/// skip locked rows nor read the parked events without locking them.
pub(crate) async fn advance(db: &DatabaseConnection, entry: &mut Entry, time: DateTime<Utc>) -> bool {
    let request = Advance {
        consumer: entry.name.clone(),
        record: entry.stored_record.clone(),
        server: entry.record.server(),
        is_index: entry.record.is_index(),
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
    is_index: bool,
    time: DateTime<Utc>,
}

impl Advance {
    fn into_sqlite(self) -> Statement {
        let sql = format!(
            "UPDATE outbox_consumer_registry AS r SET applied_until = $3
             WHERE consumer_name = $1 AND record = $2 AND (applied_until IS NULL OR applied_until < $3)
               AND NOT {} AND NOT {HAS_STALE}",
            has_parked(Dialect::Sqlite)
        );
        Dialect::Sqlite.statement(sql, [self.consumer.into(), self.record.into(), Dialect::Sqlite.timestamp(self.time)])
    }
}

impl Request for Advance {
    /// Whether the row was written.
    type Reply = bool;

    fn run<'a>(db: &'a DatabaseConnection, requests: &'a [Self]) -> Replies<'a, bool> {
        let has_stale = if requests.iter().any(|one| one.is_index) { HAS_STALE } else { "false" };
        let sql = format!(
            "UPDATE outbox_consumer_registry u SET applied_until = due.reached
             FROM (SELECT r.consumer_name, (d ->> 3)::timestamptz AS reached, number
               FROM outbox_consumer_registry r, jsonb_array_elements($1::jsonb) WITH ORDINALITY AS j (d, number)
               WHERE r.consumer_name = d ->> 0 AND r.record = d ->> 1 AND {} = (d ->> 2)::bigint
                 AND (r.applied_until IS NULL OR r.applied_until < (d ->> 3)::timestamptz)
                 AND NOT {} AND NOT {has_stale}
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
