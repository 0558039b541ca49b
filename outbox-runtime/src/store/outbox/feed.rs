//! The feed of the database transport: the IDs of published events, in one order that all subscriptions share.
//!
//! Positions count events. A batch starts where the last one ends, and that position is its primary key. Of two
//! concurrent appends only one succeeds, so positions are dense and in commit order without a lock.
//!
//! A batch stays as long as its events, so that a catch-up reads them in the order of their live delivery.
//!
//! The table `outbox_feed` has the columns `first_position`, `next_position`, `stamp`, `published_at`, `oldest_at` and
//! `event_ids`, and also:
//!
//! - `headers`: those of a replay.
//! - `unseen`, `sweep_xid` and `sweep_until`: only on PostgreSQL.

use sea_orm::{DatabaseConnection, DbErr, QueryResult, Value};
use serde_json::json;
use uuid::Uuid;

use crate::{
    db::{Dialect, FromRow, Insert, Row as _, StoreError, autocommit},
    event::{Headers, upgrade_headers},
};

/// The maximum number of events in a batch, and in a read.
pub(crate) const MAX_EVENTS: usize = 512;

/// The position after the last event, or null before the first subscription.
pub(crate) const END: &str = "(SELECT next_position FROM outbox_feed ORDER BY first_position DESC LIMIT 1)";

/// The condition that a relay publishes the events too.
pub(crate) const HAS_FANOUT: &str = "EXISTS (SELECT 1 FROM outbox_fanout)";

pub(super) const COLUMNS: &str = "f.first_position, f.next_position, f.stamp, f.event_ids, f.headers";

/// Identifies a batch as one server has stored it. A database that loses transactions assigns positions again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, FromRow)]
pub(crate) struct BatchId {
    #[row("first_position")]
    pub(crate) position: i64,
    stamp: i64,
    server: i64,
}

impl BatchId {
    /// Returns the condition that the batch still exists. It takes [`values`](Self::values) as `$2` to `$4`.
    pub(super) fn exists(dialect: Dialect) -> String {
        let server = dialect.server();
        format!("EXISTS (SELECT 1 FROM outbox_feed b WHERE b.first_position = $2 AND b.stamp = $3 AND {server} = $4)")
    }

    pub(super) fn values(self, first: impl Into<Value>) -> Vec<Value> {
        vec![first.into(), self.position.into(), self.stamp.into(), self.server.into()]
    }
}

/// A row of the feed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Batch {
    pub(crate) id: BatchId,
    pub(crate) end: i64,
    pub(crate) event_ids: Vec<Uuid>,
    /// The headers that a replay adds to its events.
    pub(crate) headers: Headers,
}

impl FromRow for Batch {
    fn from_row(row: &QueryResult) -> Result<Self, DbErr> {
        let headers = row.get::<Option<String>>("headers")?.map(|text| serde_json::from_str(&text));
        let headers = headers.transpose().map_err(|error| DbErr::Json(error.to_string()))?;
        let event_ids: Vec<u8> = row.get("event_ids")?;
        Ok(Self {
            id: BatchId::from_row(row)?,
            end: row.get("next_position")?,
            event_ids: event_ids.as_chunks().0.iter().copied().map(Uuid::from_bytes).collect(),
            headers: headers.map(upgrade_headers).unwrap_or_default(),
        })
    }
}

/// Returns a positive number that is unique in practice.
pub(crate) fn random_id() -> i64 {
    (xxhash_rust::xxh3::xxh3_64(Uuid::now_v7().as_bytes()) >> 1).cast_signed()
}

/// Inserts the batch that all others follow, unless the feed has one. No subscription reads it.
pub(crate) async fn initialize(db: &DatabaseConnection) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "INSERT INTO outbox_feed (first_position, next_position, stamp, event_ids)
         SELECT 0, 1, $1, $2 FROM outbox_meta WHERE NOT EXISTS (SELECT 1 FROM outbox_feed) {}",
        dialect.count_new()
    );
    autocommit::insert_new(db, &dialect.statement(sql, [random_id().into(), Vec::<u8>::new().into()])).await.map(drop)
}

async fn select(db: &DatabaseConnection, filter: &str, values: &[i64]) -> Result<Vec<Batch>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!("SELECT {COLUMNS}, {} AS server FROM outbox_feed f {filter}", dialect.server());
    let statement = || dialect.statement(&sql, values.iter().copied().map(Value::from));
    autocommit::query_map(db, statement, |row| Ok(Batch::from_row(row)?)).await
}

/// Returns the last batch, or `None` before the first subscription.
pub(crate) async fn last(db: &DatabaseConnection) -> Result<Option<Batch>, StoreError> {
    Ok(select(db, "ORDER BY f.first_position DESC LIMIT 1", &[]).await?.pop())
}

/// Returns whether the batch still exists, on the same server.
pub(crate) async fn has_batch(db: &DatabaseConnection, id: BatchId) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql =
        format!("SELECT 1 FROM outbox_feed WHERE first_position = $1 AND stamp = $2 AND {} = $3", dialect.server());
    let statement = dialect.statement(sql, [id.position.into(), id.stamp.into(), id.server.into()]);
    Ok(autocommit::query_one(db, &statement).await?.is_some())
}

/// Returns the batches that contain the positions from `start` until before `end`, or none if `start` was deleted.
pub(crate) async fn read(db: &DatabaseConnection, start: i64, end: i64) -> Result<Vec<Batch>, StoreError> {
    let filter = format!("WHERE f.first_position >= {} AND f.first_position < $2 ORDER BY 1", batch_at("$1"));
    select(db, &filter, &[start, end]).await
}

/// Returns the position and ID of each event from `start` until before `end`, without replays.
pub(crate) async fn originals(db: &DatabaseConnection, start: i64, end: i64) -> Result<Vec<(i64, Uuid)>, StoreError> {
    let filter =
        format!("WHERE f.first_position >= COALESCE({}, $1) AND f.first_position < $2 ORDER BY 1", batch_at("$1"));
    let batches = select(db, &filter, &[start, end]).await?.into_iter().filter(|batch| batch.headers.is_empty());
    let events = batches.flat_map(|batch| (batch.id.position..).zip(batch.event_ids));
    Ok(events.filter(|(position, _)| (start..end).contains(position)).collect())
}

/// Returns SQL for the key of the batch that contains `position`, or else of the last one.
fn batch_at(position: &str) -> String {
    format!("(SELECT max(b.first_position) FROM outbox_feed b WHERE b.first_position <= {position})")
}

/// Appends a batch after `last`. Returns `None` if that is no longer the last one.
pub(crate) async fn append(
    db: &DatabaseConnection,
    last: &Batch,
    event_ids: Vec<Uuid>,
    headers: Headers,
) -> Result<Option<Batch>, StoreError> {
    let dialect = Dialect::of(db)?;
    let id = BatchId { position: last.end, stamp: random_id(), ..last.id };
    let end = last.end + i64::try_from(event_ids.len()).unwrap_or(0);
    // An `INSERT` on MySQL would lock the events, and wait for an open erasure.
    let ids = dialect.uuid_table("$1");
    let join = dialect.ordered_join();
    let oldest = format!(
        "SELECT COALESCE(min(e.recorded_at), {}) FROM {ids} j {join} outbox_events e ON e.event_id = j.event_id",
        dialect.now()
    );
    let oldest = autocommit::fetch_one(db, &dialect.statement(oldest, [dialect.uuids(&event_ids)])).await?;
    let bytes: Vec<u8> = event_ids.iter().flat_map(|id| id.into_bytes()).collect();
    let mut batch = Insert::new(dialect, "outbox_feed")
        .expr("first_position", "next_position")
        .value("oldest_at", dialect.timestamp(oldest))
        .value("next_position", end)
        .value("stamp", id.stamp)
        .value("event_ids", bytes)
        .value("headers", (!headers.is_empty()).then(|| json!(headers).to_string()));
    if dialect == Dialect::Postgres {
        // A replay passes on the state of the feed writers.
        for column in ["unseen", "sweep_xid", "sweep_until"] {
            batch = batch.expr(column, column);
        }
    }
    let statement = batch.source(|row, params| {
        let [position, stamp, server] = [last.id.position, last.id.stamp, last.id.server].map(|part| params.bind(part));
        let is_last = format!("first_position = {position} AND stamp = {stamp} AND {} = {server}", dialect.server());
        format!("SELECT {row} FROM outbox_feed WHERE {is_last} {}", dialect.count_new())
    });
    Ok(autocommit::insert_new(db, &statement).await?.then_some(Batch { id, end, event_ids, headers }))
}

/// Deletes some of the first batches, if every subscription has read them and the log has none of their events.
/// `position` is the known end of the feed. Returns whether more may remain.
pub(crate) async fn trim(db: &DatabaseConnection, position: i64) -> Result<bool, StoreError> {
    const MAX_PAGES: usize = 16;
    for _ in 0..MAX_PAGES {
        if !trim_page(db, position).await? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether it has deleted a batch.
async fn trim_page(db: &DatabaseConnection, position: i64) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    // Recent batches stay, for a subscription or an append that has not committed yet. A reader may still know a batch
    // as the last one, so its successor must be old too.
    let sql = format!(
        "SELECT first_position FROM (
             SELECT first_position, published_at FROM outbox_feed WHERE first_position < $1
             ORDER BY 1 LIMIT {MAX_EVENTS}) f
         WHERE published_at < {}
           AND NOT EXISTS (SELECT 1 FROM outbox_subscriptions s WHERE s.next_position < f.first_position)
         ORDER BY 1",
        dialect.ago("60000")
    );
    let keys: Vec<i64> = autocommit::fetch_all(db, &dialect.statement(sql, [position.into()])).await?;
    let [first, _, ..] = *keys else { return Ok(false) };
    let end = first.saturating_add_unsigned(MAX_EVENTS as u64);
    let events = originals(db, 0, end).await?;
    let sql = format!(
        "SELECT j.event_id FROM {} j WHERE (SELECT 1 FROM outbox_events e WHERE e.event_id = j.event_id) IS NOT NULL",
        dialect.uuid_table("$1")
    );
    let ids = dialect.list(events.iter().map(|(_, id)| *id));
    let logged: Vec<Uuid> = autocommit::fetch_all(db, &dialect.statement(sql, [ids])).await?;
    let needed = events.iter().find(|(_, id)| logged.contains(id)).map_or(end, |(position, _)| *position);
    let Some(kept) = keys.into_iter().rfind(|key| first < *key && *key <= needed) else { return Ok(false) };
    autocommit::execute(db, &dialect.statement("DELETE FROM outbox_feed WHERE first_position < $1", [kept.into()]))
        .await?;
    Ok(true)
}
