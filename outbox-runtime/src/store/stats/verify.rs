//! Reads both sides of a verification. No statement combines them, because they may be in different databases.

use std::{
    collections::{BTreeSet, HashSet},
    time::Duration,
};

use chrono::{DateTime, Utc};
use sea_orm::{DatabaseConnection, DbErr, QueryResult, Value};
use serde_json::json;
use uuid::Uuid;

use super::query::{fetch, fetch_one};
use crate::{
    db::{
        Dialect, FromRow, Row as _, StoreError,
        autocommit::{self, Plan},
        dialect::{json_list, millis, mysql},
    },
    event::secret,
    store::{
        inbox::{
            after_name,
            instances::{HEARTBEAT_TIMEOUT, last_beat},
            parse_key,
        },
        outbox::log::header_of,
        outbox::route::Route,
        preview::as_text,
    },
};

/// A sequence ID or an ordering key, and a sequence number.
pub(crate) type Numbered = (String, i64);

pub(crate) const PAGE_ROWS: usize = 5_000;

pub(crate) async fn now(db: &DatabaseConnection) -> Result<DateTime<Utc>, StoreError> {
    let dialect = Dialect::of(db)?;
    fetch_one(db, &format!("SELECT {} AS clock", dialect.now()), &[]).await
}

/// Returns a number that a failover changes.
pub(crate) async fn server(db: &DatabaseConnection) -> Result<i64, StoreError> {
    let sql = format!("SELECT {}", Dialect::of(db)?.server());
    fetch_one(db, &sql, &[]).await
}

/// Returns the producer IDs of the sequences named `name`.
pub(crate) async fn producers(db: &DatabaseConnection, name: &str) -> Result<Vec<String>, StoreError> {
    fetch(db, "SELECT DISTINCT producer_id FROM outbox_sequences WHERE sequence_name = $1", &[name.into()]).await
}

/// Returns the next page of a producer's sequences named `name` with their last numbers, in the database's order.
pub(crate) async fn sequences(
    db: &DatabaseConnection,
    producer_id: &str,
    name: &str,
    after: Option<&str>,
) -> Result<Vec<Numbered>, StoreError> {
    let comparison = if after.is_some() { ">" } else { ">=" };
    let sql = format!(
        "SELECT sequence_id, last_sequence FROM outbox_sequences
         WHERE sequence_name = $1 AND sequence_id {comparison} $2 AND producer_id = $3
         ORDER BY sequence_id LIMIT {PAGE_ROWS}"
    );
    page(db, sql, vec![name.into(), after.unwrap_or_default().into(), producer_id.into()]).await
}

/// Returns the last number of each of a producer's sequences `ids` that exists.
pub(crate) async fn last_numbers(
    db: &DatabaseConnection,
    producer_id: &str,
    name: &str,
    ids: &[Numbered],
) -> Result<Vec<Option<i64>>, StoreError> {
    let join = "outbox_sequences s ON s.sequence_name = $1 AND s.sequence_id = j.k";
    let found = look_up::<(String, i64)>(db, name, ids, "s.producer_id, s.last_sequence", join).await?;
    // Other producers may use the same names and IDs.
    Ok(found.into_iter().map(|row| row.and_then(|(id, last)| (id == producer_id).then_some(last))).collect())
}

/// An event in the log.
#[derive(Clone, Debug, Default, FromRow)]
pub(crate) struct Logged {
    pub(crate) producer_id: String,
    pub(crate) event_id: Uuid,
    pub(crate) event_type: String,
    pub(crate) occurred_at: DateTime<Utc>,
    pub(crate) recorded_at: DateTime<Utc>,
    /// Equal to `recorded_at` unless the publication was recorded.
    pub(crate) published_at: DateTime<Utc>,
    pub(crate) is_pending: bool,
    #[row(try_with = has_lost_secret)]
    pub(crate) has_lost_secret: bool,
}

fn has_lost_secret(row: &QueryResult) -> Result<bool, DbErr> {
    let headers = row.get::<Option<String>>("cleared_headers")?.and_then(|text| serde_json::from_str(&text).ok());
    Ok(headers.is_some_and(|headers| secret::has_lost_secret(&headers)))
}

/// Returns each event that is in the log, with the state of its publication through `route`.
pub(crate) async fn logged(
    db: &DatabaseConnection,
    route: Route,
    producer_id: &str,
    name: &str,
    events: &[Numbered],
) -> Result<Vec<Option<Logged>>, StoreError> {
    let dialect = Dialect::of(db)?;
    let published_at = match route {
        Route::Feed => "NULL",
        Route::Relay => "(SELECT u.published_at FROM outbox_published u WHERE u.event_id = e.event_id)",
    };
    let columns = format!(
        "e.producer_id, e.event_id, e.event_type, e.occurred_at, e.recorded_at,
         COALESCE({published_at}, e.recorded_at) AS published_at, {} AS is_pending,
         CASE WHEN {} IS NOT NULL THEN {} END AS cleared_headers",
        route.is_pending("e.event_id"),
        header_of(dialect, "e", secret::CLEARED_HEADER),
        as_text(dialect, "e.headers")
    );
    let join = "outbox_events e ON e.sequence_name = $1 AND e.sequence_id = j.k AND e.aggregate_sequence = j.s";
    let found = look_up::<Logged>(db, name, events, &columns, join).await?;
    Ok(found.into_iter().map(|event| event.filter(|event| event.producer_id == producer_id)).collect())
}

/// An event's place in its sequence. Sorts in the order in which events must be applied.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, FromRow)]
pub(crate) struct Located {
    #[row(try_with = ordering_key)]
    pub(crate) key: String,
    #[row("aggregate_sequence")]
    pub(crate) sequence: i64,
    pub(crate) event_id: Uuid,
    pub(crate) recorded_at: DateTime<Utc>,
}

fn ordering_key(row: &QueryResult) -> Result<String, DbErr> {
    let (producer_id, name, id) = <(String, String, String)>::from_row(row)?;
    Ok(format!("{producer_id}/{name}/{id}"))
}

/// Returns the events among `ids` that are in the log.
pub(crate) async fn locate(db: &DatabaseConnection, ids: &[Uuid]) -> Result<Vec<Located>, StoreError> {
    let dialect = Dialect::of(db)?;
    let table = dialect.uuid_table("$1");
    let join = dialect.ordered_join();
    let sql = format!(
        "SELECT e.producer_id, e.sequence_name, e.sequence_id, e.aggregate_sequence, e.event_id, e.recorded_at
         FROM {table} j {join} outbox_events e ON e.event_id = j.event_id"
    );
    autocommit::fetch_all(Plan::Custom(db), &dialect.statement(sql, [dialect.uuids(ids)])).await
}

/// Returns the time before which cleanup may have deleted the consumer's inbox rows.
pub(crate) async fn expired_before(
    db: &DatabaseConnection,
    consumer: &str,
) -> Result<Option<DateTime<Utc>>, StoreError> {
    let sql =
        "SELECT expired_before FROM outbox_consumer_registry WHERE consumer_name = $1 AND expired_before IS NOT NULL";
    Ok(fetch::<DateTime<Utc>>(db, sql, &[consumer.into()]).await?.pop())
}

/// The expected activity of a consumer. This only decides how long a verification waits.
#[derive(Clone, Copy, Debug, FromRow)]
pub(crate) struct Outlook {
    /// Whether an instance is running or starting, and the consumer is not paused.
    pub(crate) is_active: bool,
    /// Whether an instance reports its broker's progress, has a backlog, or is too young to have reported.
    pub(crate) may_drain: bool,
    /// Whether a parked event becomes due in time.
    pub(crate) will_retry: bool,
}

pub(crate) async fn outlook(db: &DatabaseConnection, consumer: &str, within: Duration) -> Result<Outlook, StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let cutoff = dialect.ago("$2");
    let limit = dialect.after("$3");
    let active = format!(
        "SELECT 1 FROM outbox_consumer_instances i WHERE i.consumer_name = $1
           AND i.state NOT IN ('stopped', 'stalled') AND {} > {cutoff}",
        last_beat(dialect)
    );
    let sql = format!(
        "SELECT (r.paused_at IS NULL AND EXISTS ({active})) AS is_active,
           EXISTS ({active} AND (i.drained_at IS NOT NULL OR i.lag_events > 0
             OR i.lag_events = 0 AND i.started_at > {cutoff})) AS may_drain,
           EXISTS (SELECT 1 FROM outbox_consumer_parked q WHERE q.consumer_name = $1 AND q.retry_at <= {limit}
             AND (q.reason IN ('failing', 'unavailable') OR q.retry_at <= {now})
             AND (q.late OR NOT EXISTS (SELECT 1 FROM outbox_consumer_parked g WHERE g.consumer_name = $1
               AND g.ordering_key = q.ordering_key AND g.aggregate_sequence < q.aggregate_sequence
               AND g.reason = 'gap' AND g.retry_at IS NULL))) AS will_retry
         FROM outbox_consumer_registry r WHERE r.consumer_name = $1"
    );
    let values: [Value; 3] = [consumer.into(), millis(HEARTBEAT_TIMEOUT).into(), millis(within).into()];
    fetch::<Outlook>(db, &sql, &values).await?.pop().ok_or(StoreError::RowMissing { table: "outbox_consumer_registry" })
}

/// Counts the unhandled events that are parked to run out of order.
pub(crate) async fn count_late(db: &DatabaseConnection, consumer: &str) -> Result<u64, StoreError> {
    let sql = "SELECT count(*) AS total FROM outbox_consumer_parked WHERE consumer_name = $1 AND late";
    fetch_one(db, sql, &[consumer.into()]).await
}

/// Returns the producer IDs and sequence names of the consumer's positions.
pub(crate) async fn received_names(
    db: &DatabaseConnection,
    consumer: &str,
) -> Result<BTreeSet<(String, String)>, StoreError> {
    let sql = "SELECT ordering_key FROM outbox_consumer_positions WHERE consumer_name = $1 AND ordering_key >= $2
               ORDER BY ordering_key LIMIT 1";
    let mut names = BTreeSet::new();
    let mut from = String::new();
    while let Some(text) = fetch::<String>(db, sql, &[consumer.into(), from.as_str().into()]).await?.pop() {
        let key = parse_key("outbox_consumer_positions", &text)?;
        names.insert((key.producer_id.to_owned(), key.name.to_owned()));
        from = after_name(key);
    }
    Ok(names)
}

/// Returns the first page of positions with a key in `from..=through`. Keys sort by byte on every database.
pub(crate) async fn positions_between(
    db: &DatabaseConnection,
    consumer: &str,
    from: &str,
    through: &str,
) -> Result<Vec<Numbered>, StoreError> {
    let sql = format!(
        "SELECT ordering_key, last_sequence FROM outbox_consumer_positions
         WHERE consumer_name = $1 AND ordering_key BETWEEN $2 AND $3 ORDER BY ordering_key LIMIT {PAGE_ROWS}"
    );
    page(db, sql, vec![consumer.into(), from.into(), through.into()]).await
}

/// Returns the number and ID of each parked event with a key in `from..=through`.
pub(crate) async fn parked_between(
    db: &DatabaseConnection,
    consumer: &str,
    from: &str,
    through: &str,
) -> Result<Vec<(Numbered, Uuid)>, StoreError> {
    let sql = "SELECT ordering_key, aggregate_sequence, event_id FROM outbox_consumer_parked
               WHERE consumer_name = $1 AND ordering_key BETWEEN $2 AND $3";
    let rows = fetch::<(String, i64, Uuid)>(db, sql, &[consumer.into(), from.into(), through.into()]).await?;
    Ok(rows.into_iter().map(|(key, sequence, event_id)| ((key, sequence), event_id)).collect())
}

/// Counts the positions above 0 with a key in `from..=through`.
pub(crate) async fn count_positions(
    db: &DatabaseConnection,
    consumer: &str,
    from: &str,
    through: &str,
) -> Result<u64, StoreError> {
    let sql = "SELECT count(*) AS total FROM outbox_consumer_positions
               WHERE consumer_name = $1 AND ordering_key BETWEEN $2 AND $3 AND last_sequence > 0";
    fetch_one(db, sql, &[consumer.into(), from.into(), through.into()]).await
}

/// Counts the events with a key in `from..=through` that are parked because their sequence number was already used.
pub(crate) async fn count_conflicts(
    db: &DatabaseConnection,
    consumer: &str,
    from: &str,
    through: &str,
) -> Result<u64, StoreError> {
    // The redundant condition lets SQLite use the index `outbox_consumer_parked_heads`.
    let sql = "SELECT count(*) AS total FROM outbox_consumer_parked
         WHERE consumer_name = $1 AND ordering_key BETWEEN $2 AND $3
                 AND reason = 'sequence_conflict' AND reason <> 'behind_parked'";
    fetch_one(db, sql, &[consumer.into(), from.into(), through.into()]).await
}

/// Returns the number at which the consumer has joined each sequence, and its position.
pub(crate) async fn spans(
    db: &DatabaseConnection,
    consumer: &str,
    keys: &[Numbered],
) -> Result<Vec<Option<(i64, i64)>>, StoreError> {
    let join = "outbox_consumer_positions c ON c.consumer_name = $1 AND c.ordering_key = j.k";
    look_up(db, consumer, keys, "COALESCE(c.first_sequence, 1), c.last_sequence", join).await
}

/// Returns when the latest event that has advanced each position occurred, in microseconds of Unix time.
pub(crate) async fn latest_events(
    db: &DatabaseConnection,
    consumer: &str,
    keys: &[Numbered],
) -> Result<Vec<Option<i64>>, StoreError> {
    let join = "outbox_consumer_positions c ON c.consumer_name = $1 AND c.ordering_key = j.k";
    look_up(db, consumer, keys, "c.latest_event_micros", join).await
}

/// Returns, for each event that is parked, whether it is late.
pub(crate) async fn parked(
    db: &DatabaseConnection,
    consumer: &str,
    events: &[Numbered],
) -> Result<Vec<Option<bool>>, StoreError> {
    let dialect = Dialect::of(db)?;
    // Select the index `outbox_consumer_parked_order`.
    let hint = dialect.force_index("outbox_consumer_parked_order");
    let collation = dialect.bytewise();
    let join = format!(
        "outbox_consumer_parked q {hint}
         ON q.consumer_name = $1{collation} AND q.ordering_key = j.k AND q.aggregate_sequence = j.s"
    );
    look_up(db, consumer, events, "q.late", &join).await
}

/// Returns the events among `ids` that are in the inbox.
pub(crate) async fn processed(
    db: &DatabaseConnection,
    consumer: &str,
    ids: &[Uuid],
) -> Result<HashSet<Uuid>, StoreError> {
    let dialect = Dialect::of(db)?;
    let table = dialect.uuid_table("$2");
    let join = dialect.ordered_join();
    let sql = format!(
        "SELECT e.event_id
         FROM {table} j {join} outbox_consumer_processed e ON e.consumer_name = $1 AND e.event_id = j.event_id"
    );
    let statement = dialect.statement(sql, [consumer.into(), dialect.uuids(ids)]);
    Ok(autocommit::fetch_all::<Uuid>(Plan::Custom(db), &statement).await?.into_iter().collect())
}

async fn page(db: &DatabaseConnection, sql: String, values: Vec<Value>) -> Result<Vec<Numbered>, StoreError> {
    let statement = Dialect::of(db)?.statement(sql, values);
    autocommit::query_map(Plan::Custom(db), || statement.clone(), |row| Ok(Numbered::from_row(row)?)).await
}

/// Joins `items`, as the columns `j.k` and `j.s`, with a table. Returns one result per item. `scope` is bound to `$1`.
pub(super) async fn look_up<T: FromRow + Clone>(
    db: &DatabaseConnection,
    scope: &str,
    items: &[Numbered],
    columns: &str,
    join: &str,
) -> Result<Vec<Option<T>>, StoreError> {
    if items.is_empty() {
        return Ok(Vec::new());
    }
    let dialect = Dialect::of(db)?;
    let table = match dialect {
        Dialect::Postgres => "json_to_recordset($2::text::json) j (n bigint, k text, s bigint)".to_owned(),
        Dialect::MySql => format!(
            "JSON_TABLE($2, '$[*]' COLUMNS (n bigint PATH '$.n', k varchar(385) {} PATH '$.k', s bigint PATH '$.s')) j",
            mysql::BINARY
        ),
        Dialect::Sqlite => {
            "(SELECT value ->> 'n' AS n, value ->> 'k' AS k, value ->> 's' AS s FROM json_each($2)) j".to_owned()
        }
    };
    let list = json_list(items.iter().enumerate().map(|(n, (k, s))| json!({ "n": n, "k": k, "s": s })));
    let sql = format!("SELECT {columns}, j.n FROM {table} {} {join}", dialect.ordered_join());
    let statement = dialect.statement(sql, [scope.into(), list]);
    let rows = autocommit::query_all(Plan::Custom(db), || statement.clone()).await?;
    let mut found = vec![None; items.len()];
    for row in &rows {
        let index: i64 = row.get("n")?;
        if let Some(slot) = usize::try_from(index).ok().and_then(|index| found.get_mut(index)) {
            *slot = Some(T::from_row(row)?);
        }
    }
    Ok(found)
}
