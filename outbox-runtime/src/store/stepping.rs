//! The statements of a test that runs a service step by step. They assume that no other process uses the tables.

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, DbErr, QueryResult, Value};
use uuid::Uuid;

use super::{
    inbox::{sagas::decode_reason, tables::Table},
    outbox::{
        by_id::delete_by_id,
        route::{Route, rows_in_feed},
        timers::NOT_RECURRING,
    },
    parked_event::error_text,
    stats::query::fetch,
};
use crate::{
    db::{Dialect, FromRow, Row as _, StoreError, autocommit},
    event::changes::CHANGED_EVENT,
};

/// A timer, a saga's deadline, or the next call for a document.
#[derive(Debug, FromRow)]
pub(crate) struct Deadline {
    /// The name of the timer, saga or index.
    pub(crate) name: String,
    /// The aggregate's ID, the saga's key or the document's ID.
    pub(crate) subject: String,
    pub(crate) due_at: Option<DateTime<Utc>>,
    #[row(try_with = deadline_error)]
    pub(crate) last_error: Option<String>,
    /// A timer's original due time, the time of a saga's first failure, or since when a document is stale.
    pub(crate) since: DateTime<Utc>,
}

/// The decoding of a saga's reason also accepts the errors of timers and documents.
fn deadline_error(row: &QueryResult) -> Result<Option<String>, DbErr> {
    Ok(row.get::<Option<String>>("last_error")?.map(|stored| decode_reason(&stored).into_text()))
}

#[derive(Clone, Debug, FromRow)]
pub(crate) struct Parked {
    pub(crate) event_id: Uuid,
    pub(crate) event_type: Option<String>,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
    pub(crate) ordering_key: String,
    pub(crate) reason: String,
    pub(crate) attempt_count: u32,
    pub(crate) retry_at: Option<DateTime<Utc>>,
    #[row(try_with = error_text)]
    pub(crate) last_error: Option<String>,
    pub(crate) since: DateTime<Utc>,
    pub(crate) changed_at: DateTime<Utc>,
}

async fn execute(db: &DatabaseConnection, sql: &str, values: &[Value]) -> Result<(), StoreError> {
    let statement = Dialect::of(db)?.statement(sql, values.to_vec());
    autocommit::execute(db, &statement).await.map(drop)
}

/// Returns the IDs of the pending events, in the order of their saves.
pub(crate) async fn pending(db: &DatabaseConnection, route: Route) -> Result<Vec<Uuid>, StoreError> {
    let sql = format!("SELECT p.event_id FROM {} ORDER BY p.position", route.queue(Dialect::of(db)?));
    fetch(db, &sql, &[]).await
}

/// Like [`pending`], for the events that await only the relay.
pub(crate) async fn in_feed(db: &DatabaseConnection) -> Result<Vec<Uuid>, StoreError> {
    let sql = format!("SELECT p.event_id FROM {} ORDER BY p.position", rows_in_feed(Dialect::of(db)?));
    fetch(db, &sql, &[]).await
}

/// Returns the IDs of the published events that were recorded at or after `since`, in the order of each sequence.
pub(crate) async fn published(db: &DatabaseConnection, since: DateTime<Utc>) -> Result<Vec<Uuid>, StoreError> {
    let sql = "SELECT event_id FROM outbox_events WHERE event_id NOT IN (SELECT event_id FROM outbox_pending)
                 AND recorded_at >= $1 ORDER BY recorded_at, aggregate_sequence, event_id";
    fetch(db, sql, &[Dialect::of(db)?.timestamp(since)]).await
}

/// Returns the ID and type of every event in the log.
pub(crate) async fn logged(db: &DatabaseConnection) -> Result<Vec<(Uuid, String)>, StoreError> {
    fetch(db, "SELECT event_id, event_type FROM outbox_events", &[]).await
}

/// A change event in the log.
#[derive(FromRow)]
pub(crate) struct LoggedChange {
    pub(crate) event_id: Uuid,
    pub(crate) aggregate_type: String,
    pub(crate) aggregate_id: String,
}

pub(crate) async fn changes(db: &DatabaseConnection) -> Result<Vec<LoggedChange>, StoreError> {
    let sql = "SELECT event_id, aggregate_type, aggregate_id FROM outbox_events WHERE event_type = $1";
    fetch(db, sql, &[CHANGED_EVENT.into()]).await
}

/// Finds a table by its name in lowercase. The result has a schema only if `schema` is set.
pub(crate) async fn find_table(
    db: &DatabaseConnection,
    schema: Option<&str>,
    name: &str,
) -> Result<Option<Table>, StoreError> {
    let sql = match Dialect::of(db)? {
        Dialect::Postgres => {
            "SELECT n.nspname::text, c.relname::text FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
             WHERE lower(c.relname) = $1 AND c.relpersistence <> 't'
               AND COALESCE(lower(n.nspname) = $2, pg_table_is_visible(c.oid))"
        }
        Dialect::MySql => {
            "SELECT CAST(table_schema AS CHAR), CAST(table_name AS CHAR) FROM information_schema.tables
             WHERE lower(table_name) = $1 AND table_schema = COALESCE($2, DATABASE())"
        }
        Dialect::Sqlite => "SELECT 'main', name FROM sqlite_schema WHERE lower(name) = $1 AND COALESCE($2 = 'main', 1)",
    };
    let values = [name.into(), schema.map(str::to_owned).into()];
    let found = fetch::<(String, String)>(db, sql, &values).await?.pop();
    Ok(found.map(|(stored, name)| Table { schema: schema.and(Some(stored)), name }))
}

/// Returns the documents that an index has yet to send.
pub(crate) async fn documents(db: &DatabaseConnection, index: &str) -> Result<Vec<Deadline>, StoreError> {
    let sql = "SELECT consumer_name AS name, document_id AS subject, due_at, last_error,
                 COALESCE(stale_since, due_at) AS since
               FROM outbox_consumer_documents WHERE consumer_name = $1 ORDER BY document_id";
    fetch(db, sql, &[index.into()]).await
}

/// Deletes pending rows without a lease.
pub(crate) async fn complete(db: &DatabaseConnection, ids: &[Uuid]) -> Result<(), StoreError> {
    let statement = delete_by_id(Dialect::of(db)?, "outbox_pending", ids, "true");
    autocommit::execute(db, &statement).await.map(drop)
}

/// Replaces the default of `recorded_at` with the test's time.
pub(crate) async fn date_events(db: &DatabaseConnection, ids: &[Uuid]) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let filter = dialect.in_list("event_id", "$1");
    let sql = format!("UPDATE outbox_events SET recorded_at = {} WHERE {filter}", dialect.now());
    execute(db, &sql, &[dialect.uuids(ids)]).await
}

/// Replaces the default of `published_at` with the test's time, from the position `start` onwards.
pub(crate) async fn date_batches(db: &DatabaseConnection, start: i64) -> Result<(), StoreError> {
    let sql = format!("UPDATE outbox_feed SET published_at = {} WHERE first_position >= $1", Dialect::of(db)?.now());
    execute(db, &sql, &[start.into()]).await
}

/// Returns the timers that have failed, and the earliest of the others. Omits those of recurring events.
pub(crate) async fn timers(db: &DatabaseConnection) -> Result<Vec<Deadline>, StoreError> {
    let sql = format!(
        "SELECT t.name, t.aggregate_id AS subject, t.fire_at AS due_at, t.last_error, t.due_at AS since
         FROM outbox_timers t WHERE {NOT_RECURRING} AND (t.last_error IS NOT NULL
           OR t.fire_at = (SELECT min(fire_at) FROM outbox_timers WHERE {NOT_RECURRING} AND last_error IS NULL))
         ORDER BY t.fire_at, t.timer_id"
    );
    fetch(db, &sql, &[]).await
}

/// Returns the instances of a saga that have a deadline or are stuck, and its buffered events.
pub(crate) async fn saga_deadlines(db: &DatabaseConnection, saga: &str) -> Result<Vec<Deadline>, StoreError> {
    let instances = "SELECT saga_name AS name, saga_key AS subject, deadline AS due_at, stuck_reason AS last_error,
                       COALESCE(stuck_since, started_at) AS since
                     FROM outbox_consumer_sagas
                     WHERE saga_name = $1 AND (deadline IS NOT NULL OR stuck_since IS NOT NULL)";
    let buffered = "SELECT saga_name AS name, saga_key AS subject, last_error, deadline AS since,
                      CASE WHEN retry_at > deadline THEN retry_at ELSE deadline END AS due_at
                    FROM outbox_consumer_saga_buffer WHERE saga_name = $1 AND deadline IS NOT NULL";
    let mut deadlines = fetch::<Deadline>(db, instances, &[saga.into()]).await?;
    deadlines.extend(fetch::<Deadline>(db, buffered, &[saga.into()]).await?);
    Ok(deadlines)
}

/// Returns a consumer's parked events in the order of their creation, except those that only wait for another one.
pub(crate) async fn parked(db: &DatabaseConnection, consumer: &str) -> Result<Vec<Parked>, StoreError> {
    let sql = "SELECT event_id, event_type, aggregate_type, aggregate_id, ordering_key, reason, attempt_count,
                 retry_at, last_error, since, changed_at
               FROM outbox_consumer_parked
               WHERE consumer_name = $1 AND (reason <> 'behind_parked' OR retry_at IS NOT NULL)
               ORDER BY event_id";
    fetch(db, sql, &[consumer.into()]).await
}

pub(crate) async fn set_retry_time(
    db: &DatabaseConnection,
    consumer: &str,
    event_id: Uuid,
    time: DateTime<Utc>,
) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "UPDATE outbox_consumer_parked SET retry_at = $3 WHERE consumer_name = $1 AND event_id = $2";
    execute(db, sql, &[consumer.into(), dialect.uuid(event_id), dialect.timestamp(time)]).await
}

pub(crate) async fn set_document_time(
    db: &DatabaseConnection,
    index: &str,
    document_id: &str,
    time: DateTime<Utc>,
) -> Result<(), StoreError> {
    let time = Dialect::of(db)?.timestamp(time);
    let sql = "UPDATE outbox_consumer_documents SET due_at = $3 WHERE consumer_name = $1 AND document_id = $2";
    execute(db, sql, &[index.into(), document_id.into(), time]).await
}

pub(crate) async fn make_timer_due(db: &DatabaseConnection, timer_id: Uuid) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("UPDATE outbox_timers SET fire_at = {} WHERE timer_id = $1", dialect.now());
    execute(db, &sql, &[dialect.uuid(timer_id)]).await
}

/// Lets a consumer's cancelled calls time out.
pub(crate) async fn expire_calls(db: &DatabaseConnection, consumer: &str) -> Result<(), StoreError> {
    let now = Dialect::of(db)?.now();
    let sql =
        format!("UPDATE outbox_consumer_effects SET busy_until = {now} WHERE consumer_name = $1 AND state = 'started'");
    execute(db, &sql, &[consumer.into()]).await
}

/// Deletes the heartbeats of earlier deployments, which frees their leases.
pub(crate) async fn remove_other_instances(
    db: &DatabaseConnection,
    consumer: &str,
    own: Uuid,
) -> Result<(), StoreError> {
    let own = Dialect::of(db)?.uuid(own);
    let sql = "DELETE FROM outbox_consumer_instances WHERE consumer_name = $1 AND instance_id <> $2";
    execute(db, sql, &[consumer.into(), own]).await
}
