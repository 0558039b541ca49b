//! The queues of the database transport.
//!
//! An insert locks the subscriptions before it draws positions, so a subscription's positions increase in commit order.
//! A reader can therefore keep a cursor, and never visits the rows that it has deleted.

use sea_orm::{DatabaseConnection, FromQueryResult, Statement, Value};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    db::{
        Dialect, StoreError,
        autocommit::{self, Plan},
        dialect::{json_list, mysql},
    },
    event::OrderingKey,
};

/// The maximum number of rows that [`scan`] returns for each range.
pub(crate) const SCAN_ROWS: usize = 512;
/// The size of the largest envelope that [`scan`] returns.
const MAX_INLINE_BYTES: usize = 8 << 10;

#[derive(Debug)]
pub(crate) struct NewDelivery {
    pub(crate) key_hash: i64,
    pub(crate) envelope: String,
}

/// Returns the value of the `key_hash` column.
pub(crate) fn key_hash(key: OrderingKey<'_>) -> i64 {
    (xxh3_64(key.to_string().as_bytes()) >> 33).cast_signed()
}

/// Counts a subscription's queued events, up to 100,000.
pub(crate) async fn count(db: &DatabaseConnection, subscription: i64) -> Result<u64, StoreError> {
    let sql = "SELECT count(*) AS events
               FROM (SELECT 1 AS one FROM outbox_deliveries WHERE subscription_id = $1 LIMIT 100000) queued";
    let row = autocommit::query_one(db, &Dialect::of(db)?.statement(sql, [subscription.into()])).await?;
    let events = row.map(|row| row.try_get::<i64>("", "events")).transpose()?;
    Ok(u64::try_from(events.unwrap_or(0)).unwrap_or(0))
}

/// Atomically queues `events` for every subscription. Returns `false` if there is none.
pub(crate) async fn insert(db: &DatabaseConnection, events: &[&NewDelivery]) -> Result<bool, StoreError> {
    let dialect = Dialect::of(db)?;
    let insert = "INSERT INTO outbox_deliveries (subscription_id, key_hash, size_bytes, envelope)";
    let rows = || json_list(events.iter().map(|event| json!([event.key_hash, event.envelope])));
    let statement = match dialect {
        // The sort consumes every subscription before the first position is drawn.
        Dialect::Postgres => dialect.statement(
            format!(
                "WITH s AS MATERIALIZED (
                   SELECT subscription_id FROM outbox_subscriptions ORDER BY consumer_name FOR NO KEY UPDATE)
                 {insert} SELECT s.subscription_id, j.key_hash, octet_length(j.envelope), j.envelope
                 FROM s, unnest($1::bigint[], $2::text[]) WITH ORDINALITY j (key_hash, envelope, n)
                 ORDER BY s.subscription_id, j.n"
            ),
            [
                dialect.list(events.iter().map(|event| event.key_hash)),
                dialect.list(events.iter().map(|event| event.envelope.clone())),
            ],
        ),
        // MySQL rejects a locking clause that covers `JSON_TABLE`, and MariaDB does not support `OF`.
        Dialect::MySql => dialect.statement(
            format!(
                "{insert} SELECT s.subscription_id, j.key_hash, length(j.envelope), j.envelope
                 FROM outbox_subscriptions s STRAIGHT_JOIN JSON_TABLE($1, '$[*]' COLUMNS (n FOR ORDINALITY,
                   key_hash bigint PATH '$[0]', envelope longtext {} PATH '$[1]')) j
                 ORDER BY s.subscription_id, j.n /*M! FOR UPDATE */ /*!80001 FOR UPDATE OF s */",
                mysql::BINARY
            ),
            [rows()],
        ),
        Dialect::Sqlite => dialect.statement(
            format!(
                "{insert} SELECT s.subscription_id, j.value ->> 0, length(CAST(j.value ->> 1 AS BLOB)), j.value ->> 1
                 FROM json_each($1) j CROSS JOIN outbox_subscriptions s ORDER BY j.key"
            ),
            [rows()],
        ),
    };
    Ok(autocommit::execute(db, &statement).await? > 0)
}

/// The deliveries of a subscription that follow the position `after`.
///
/// An instance's share are those whose hash modulo `instances` equals its `rank`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Range {
    pub(crate) subscription: i64,
    pub(crate) after: i64,
    pub(crate) instances: i64,
    pub(crate) rank: i64,
}

impl Range {
    fn values(self) -> [Value; 4] {
        [self.subscription.into(), self.after.into(), self.instances.into(), self.rank.into()]
    }
}

/// Identifies a row. A position alone does not, because a database that loses transactions assigns it again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, FromQueryResult)]
pub(crate) struct RowId {
    pub(crate) position: i64,
    pub(crate) stamp: i64,
}

/// Returns the expression for [`RowId::stamp`], which is `queued_at` in microseconds.
pub(super) fn stamp(dialect: Dialect) -> &'static str {
    match dialect {
        Dialect::Postgres => "(extract(epoch FROM queued_at) * 1000000)::bigint",
        Dialect::MySql => "TIMESTAMPDIFF(MICROSECOND, '1970-01-01', queued_at)",
        Dialect::Sqlite => "queued_at",
    }
}

#[derive(Debug, FromQueryResult)]
pub(crate) struct Queued {
    pub(crate) position: i64,
    pub(crate) stamp: i64,
    pub(crate) key_hash: i64,
    pub(crate) size_bytes: i64,
    pub(crate) envelope: Option<String>,
}

/// Returns the first rows of each range in order, with one query.
///
/// Includes the rows of other instances without their envelopes, so that the work is bounded and a cursor passes them.
/// Large envelopes must be read with [`fetch`]. On MySQL all must, because a snapshot on MariaDB can show a transaction
/// without one that it waited for. A later snapshot shows both.
pub(crate) async fn scan(db: &DatabaseConnection, ranges: &[Range]) -> Result<Vec<Vec<Queued>>, StoreError> {
    let dialect = Dialect::of(db)?;
    let (max_inline, hint) =
        if dialect == Dialect::MySql { (0, "FORCE INDEX (PRIMARY)") } else { (MAX_INLINE_BYTES, "") };
    let stamp = stamp(dialect);
    let select = |index: usize| {
        let [subscription, after, instances, rank] = [1, 2, 3, 4].map(|offset| 4 * index + offset);
        if dialect == Dialect::Postgres {
            return format!(
                "SELECT {index} AS range_index, d.position, {stamp} AS stamp, d.key_hash, d.size_bytes, d.envelope
                 FROM outbox_scan_deliveries(
                   ${subscription}, ${after}, ${instances}, ${rank}, {max_inline}, {SCAN_ROWS}) d"
            );
        }
        format!(
            "SELECT * FROM (SELECT {index} AS range_index, position, {stamp} AS stamp, key_hash, size_bytes,
               CASE WHEN size_bytes <= {max_inline} AND key_hash % ${instances} = ${rank} THEN envelope END AS envelope
             FROM outbox_deliveries {hint} WHERE subscription_id = ${subscription} AND position > ${after}
             ORDER BY position LIMIT {SCAN_ROWS}) d{index}"
        )
    };
    let sql = (0..ranges.len()).map(select).collect::<Vec<_>>().join(" UNION ALL ");
    let statement = dialect.statement(sql, ranges.iter().flat_map(|range| range.values()));
    let mut pages: Vec<Vec<Queued>> = ranges.iter().map(|_| Vec::new()).collect();
    for row in autocommit::query_all(db, || statement.clone()).await? {
        let index: i32 = row.try_get("", "range_index")?;
        if let Some(page) = usize::try_from(index).ok().and_then(|index| pages.get_mut(index)) {
            page.push(Queued::from_query_result(&row, "")?);
        }
    }
    for page in &mut pages {
        page.sort_by_key(|row| row.position);
    }
    Ok(pages)
}

/// Returns the instance's share of `range` up to the position `last`, in order and with envelopes.
pub(crate) async fn fetch(db: &DatabaseConnection, range: Range, last: i64) -> Result<Vec<Queued>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT position, {} AS stamp, key_hash, size_bytes, envelope FROM outbox_deliveries
         WHERE subscription_id = $1 AND position > $2 AND position <= $5 AND key_hash % $3 = $4",
        stamp(dialect)
    );
    let statement = dialect.statement(sql, range.values().into_iter().chain([last.into()]));
    let mut rows = Vec::new();
    for row in autocommit::query_all(db, || statement.clone()).await? {
        rows.push(Queued::from_query_result(&row, "")?);
    }
    rows.sort_by_key(|row| row.position);
    Ok(rows)
}

/// Returns up to `limit` rows of the instance's share that precede `range`.
pub(crate) async fn earlier(db: &DatabaseConnection, range: Range, limit: usize) -> Result<Vec<RowId>, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = format!(
        "SELECT position, {} AS stamp FROM outbox_deliveries
         WHERE subscription_id = $1 AND position <= $2 AND key_hash % $3 = $4 LIMIT $5",
        stamp(dialect)
    );
    let limit = i64::try_from(limit).unwrap_or(i64::MAX);
    row_ids(db, &dialect.statement(sql, range.values().into_iter().chain([limit.into()]))).await
}

async fn row_ids(db: &DatabaseConnection, statement: &Statement) -> Result<Vec<RowId>, StoreError> {
    let rows = autocommit::query_all(Plan::Custom(db), || statement.clone()).await?;
    Ok(rows.iter().map(|row| RowId::from_query_result(row, "")).collect::<Result<_, _>>()?)
}

pub(crate) async fn delete(db: &DatabaseConnection, subscription: i64, rows: &[RowId]) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let (stamp, mut values) = (stamp(dialect), vec![Value::from(subscription)]);
    if dialect == Dialect::Postgres {
        let positions = || rows.iter().map(|row| row.position);
        values.extend([dialect.list(positions()), positions().min().into(), positions().max().into()]);
        values.push(dialect.list(rows.iter().map(|row| row.stamp)));
    } else {
        values.push(json_list(rows.iter().map(|row| json!([row.position, row.stamp]))));
    }
    let sql = match dialect {
        // A lost deletion only causes a duplicate, so the commit need not wait for the disk. The index is scanned once
        // between the bounds, and `IS TRUE` keeps the list a hash lookup. `= ANY` could search the list for each row.
        Dialect::Postgres => format!(
            "DELETE FROM outbox_deliveries
             WHERE subscription_id = $1 AND position BETWEEN $3 AND $4
               AND (SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL
               AND ((position, {stamp}) IN (SELECT * FROM unnest($2::bigint[], $5::bigint[]))) IS TRUE"
        ),
        Dialect::MySql => format!(
            "DELETE d FROM JSON_TABLE($2, '$[*]' COLUMNS (n bigint PATH '$[0]', stamp bigint PATH '$[1]')) j
             STRAIGHT_JOIN outbox_deliveries d FORCE INDEX (PRIMARY) ON d.subscription_id = $1 AND d.position = j.n
             WHERE {stamp} = j.stamp"
        ),
        Dialect::Sqlite => format!(
            "DELETE FROM outbox_deliveries WHERE position IN (
               SELECT d.position FROM json_each($2) j CROSS JOIN outbox_deliveries d ON d.position = j.value ->> 0
               WHERE d.subscription_id = $1 AND {stamp} = j.value ->> 1)"
        ),
    };
    let statement = dialect.statement(sql, values);
    // Unlike `execute`, this retries after a lost connection.
    autocommit::query_all(db, || statement.clone()).await.map(drop)
}

/// Deletes the deliveries of removed subscriptions in batches, and returns their number.
pub(crate) async fn delete_orphans(db: &DatabaseConnection) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let orphans = "SELECT DISTINCT subscription_id FROM outbox_deliveries
                   WHERE subscription_id NOT IN (SELECT subscription_id FROM outbox_subscriptions)";
    let page = format!(
        "SELECT position, {} AS stamp FROM outbox_deliveries WHERE subscription_id = $1 AND position > $2
         ORDER BY position LIMIT 2000",
        stamp(dialect)
    );
    let mut deleted = 0;
    for orphan in autocommit::query_all(db, || dialect.statement(orphans, [])).await? {
        let (subscription, mut after) = (orphan.try_get_by_index::<i64>(0)?, 0_i64);
        loop {
            let statement = dialect.statement(&page, [subscription.into(), after.into()]);
            let rows = row_ids(db, &statement).await?;
            let Some(last) = rows.last() else { break };
            after = last.position;
            delete(db, subscription, &rows).await?;
            deleted += rows.len() as u64;
        }
    }
    Ok(deleted)
}
