//! Size and age of the backlog of unpublished events.
//!
//! The queries must stay cheap when the backlog is large, so they sample `outbox_pending` instead of scanning it.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use super::query::{fetch_one, millis_since, skip_if_empty};
use crate::{
    db::{
        Dialect, Row as _, StoreError,
        autocommit::{self, Plan},
    },
    store::outbox::firing::RETRY_DELAY,
};

/// The largest backlog that is counted exactly.
const COUNT_LIMIT: u32 = 20_000;
/// Rows sampled at the front of each lane to find its oldest ready event.
const LANE_SAMPLE: i64 = 8;
/// The number of holds that are sampled to find the oldest parked event.
const HOLD_SAMPLE: i64 = 100;

/// The size and age of the backlog of unpublished events.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Backlog {
    /// The number of committed but unpublished events, including parked ones.
    pub pending: u64,
    /// Whether `pending` is an estimate, which is the case above 20,000 events except on SQLite. The estimate lags by
    /// a few seconds and is accurate within a few percent on PostgreSQL and within a factor of two on MariaDB.
    /// PostgreSQL can count the rows inserted just before an `ANALYZE` twice, until the next one.
    pub is_estimated: bool,
    /// The age of the oldest event, including failing and quarantined events. It is measured by the database clock
    /// from the time the event was recorded.
    ///
    /// Only the front of each lane and the oldest holds are sampled, so an event that committed late may be missed.
    pub oldest: Option<Duration>,
    /// The age of the oldest event that a relay could publish now. A healthy relay keeps this at milliseconds.
    pub oldest_ready: Option<Duration>,
    /// The number of aggregates whose next event is parked, including quarantined ones.
    pub parked: u64,
    /// The number of aggregates whose next event needs a [repair](crate::admin::repair).
    pub quarantined: u64,
    /// The number of timers that have failed to fire or are more than a minute overdue, up to 20,000.
    pub overdue_timers: u64,
}

impl Backlog {
    /// Returns the number of parked aggregates that are being retried or released.
    pub fn retrying(&self) -> u64 {
        self.parked.saturating_sub(self.quarantined)
    }
}

/// Measures the size and age of the backlog of unpublished events.
///
/// This takes no locks and is cheap enough to call every few seconds. It runs at most six queries, which read every
/// hold but only about 20,000 pending rows; SQLite counts all of them. The queries do not share a snapshot.
///
/// # Errors
/// Returns [`StoreError`] if the outbox tables are missing or a query fails.
///
/// ```
/// use outbox_runtime::{StoreError, admin};
///
/// async fn should_alert(db: &sea_orm::DatabaseConnection) -> Result<bool, StoreError> {
///     let backlog = admin::unstable::backlog(db).await?;
///     Ok(backlog.quarantined > 0 || backlog.oldest_ready.is_some_and(|age| age.as_secs() > 60))
/// }
/// ```
#[doc(alias("lag", "queue depth"))]
pub async fn measure(db: &DatabaseConnection) -> Result<Backlog, StoreError> {
    let dialect = Dialect::of(db)?;
    let sql = "SELECT count(*) AS total FROM (SELECT lane FROM outbox_pending LIMIT $1) sampled";
    let counted: u64 = fetch_one(db, sql, &[i64::from(COUNT_LIMIT + 1).into()]).await?;
    let is_complete = counted <= u64::from(COUNT_LIMIT);
    // A stale estimate may be lower than the number of rows just counted.
    let pending = if is_complete { counted } else { estimate_pending(db, dialect).await?.max(counted) };
    let oldest_ready = ready_age(db, dialect).await?;
    let (parked, quarantined) = count_holds(db, dialect).await?;
    Ok(Backlog {
        pending,
        is_estimated: !is_complete && dialect != Dialect::Sqlite,
        oldest: oldest_ready.max(parked_age(db, dialect).await?),
        oldest_ready,
        parked,
        quarantined,
        overdue_timers: count_overdue_timers(db, dialect).await?,
    })
}

/// Estimates the number of pending events. The result is exact on SQLite.
async fn estimate_pending(db: &DatabaseConnection, dialect: Dialect) -> Result<u64, StoreError> {
    let sql = match dialect {
        // The live tuple count lags by about a second. A crash resets it, so fall back to the row density recorded by
        // the last VACUUM or ANALYZE.
        Dialect::Postgres => {
            "SELECT CAST(GREATEST(
               pg_stat_get_live_tuples(c.oid),
               CASE WHEN pg_stat_get_live_tuples(c.oid) = 0 AND c.reltuples > 0 AND c.relpages > 0
                 THEN c.reltuples / c.relpages * (pg_relation_size(c.oid) / current_setting('block_size')::integer)
                 ELSE 0 END) AS bigint) AS rows
             FROM pg_class c WHERE c.oid = to_regclass('outbox_pending')"
        }
        // InnoDB's estimate is accurate within a factor of two. MySQL caches `table_rows` for a day
        // (`information_schema_stats_expiry`), but the planner's estimate is current.
        Dialect::MySql => {
            "/*M! SELECT CAST(table_rows AS SIGNED) AS `rows` FROM information_schema.tables
               WHERE table_schema = DATABASE() AND table_name = 'outbox_pending' */
             /*!80000 EXPLAIN FORMAT=TRADITIONAL SELECT lane FROM outbox_pending */"
        }
        // Scanning the table is faster than scanning the event ID index.
        Dialect::Sqlite => "SELECT count(*) AS rows FROM outbox_pending NOT INDEXED",
    };
    let Some(row) = autocommit::query_one(db, &dialect.statement(sql, [])).await? else { return Ok(0) };
    // MySQL's EXPLAIN returns an unsigned column.
    Ok(row.get::<Option<u64>>("rows").map(Option::unwrap_or_default).or_else(|_| row.try_get::<u64>("", "rows"))?)
}

/// Returns the age of the oldest ready event at the front of the lanes.
async fn ready_age(db: &DatabaseConnection, dialect: Dialect) -> Result<Option<Duration>, StoreError> {
    let age = millis_since(dialect, "e.recorded_at");
    let max_age = millis_since(dialect, "min(e.recorded_at)");
    let sql = match dialect {
        Dialect::Postgres => format!(
            "SELECT {max_age} AS age_ms
             FROM outbox_lanes l CROSS JOIN LATERAL (
               SELECT q.event_id FROM outbox_pending q WHERE q.lane = l.lane AND NOT q.held
               ORDER BY q.position LIMIT $1) p
             JOIN outbox_events e ON e.event_id = p.event_id"
        ),
        // MariaDB has no lateral joins, so take the first ready event of each lane. With a GROUP BY, MariaDB 10.11
        // returns no rows.
        Dialect::MySql => format!(
            "SELECT {age} AS age_ms
             FROM (SELECT (
                 SELECT q.position FROM outbox_pending q FORCE INDEX (outbox_pending_reading)
                 WHERE q.lane = l.lane AND q.held = 0
                 ORDER BY q.position LIMIT 1) AS lowest
               FROM outbox_lanes l) heads
             STRAIGHT_JOIN outbox_pending p ON p.position = heads.lowest
             STRAIGHT_JOIN outbox_events e ON e.event_id = p.event_id"
        ),
        Dialect::Sqlite => format!(
            "SELECT {max_age} AS age_ms
             FROM outbox_lanes l JOIN outbox_pending p ON p.position IN (
               SELECT q.position FROM outbox_pending q WHERE q.lane = l.lane AND NOT q.held
               ORDER BY q.position LIMIT $1)
             JOIN outbox_events e ON e.event_id = p.event_id"
        ),
    };
    let statement = dialect.statement(&sql, [LANE_SAMPLE.into()]);
    let ages: Vec<Option<Duration>> = autocommit::fetch_all(Plan::Custom(db), &statement).await?;
    Ok(ages.into_iter().flatten().max())
}

/// Returns the age of the oldest event under the oldest holds.
async fn parked_age(db: &DatabaseConnection, dialect: Dialect) -> Result<Option<Duration>, StoreError> {
    let age = millis_since(dialect, "min(e.recorded_at)");
    let join = dialect.ordered_join();
    let sql = format!(
        "SELECT {age} AS age_ms
         FROM (SELECT event_id FROM outbox_holds WHERE state <> 'releasing' ORDER BY since LIMIT $1) head
         {join} outbox_pending p ON p.event_id = head.event_id
         {join} outbox_events e ON e.event_id = head.event_id"
    );
    let statement = dialect.statement(&sql, [HOLD_SAMPLE.into()]);
    Ok(autocommit::fetch_optional::<Option<Duration>>(Plan::Custom(db), &statement).await?.flatten())
}

/// Counts all holds, and the quarantined ones.
async fn count_holds(db: &DatabaseConnection, dialect: Dialect) -> Result<(u64, u64), StoreError> {
    let guard = skip_if_empty(dialect, "outbox_holds");
    let sql = format!("SELECT count(*), count(CASE WHEN state = 'quarantined' THEN 1 END) FROM outbox_holds {guard}");
    fetch_one(db, &sql, &[]).await
}

async fn count_overdue_timers(db: &DatabaseConnection, dialect: Dialect) -> Result<u64, StoreError> {
    let minute_ago = dialect.ago("60000");
    let next_retry = dialect.after(&RETRY_DELAY.as_millis().to_string());
    let sql = format!(
        "SELECT count(*) AS total FROM (
           SELECT 1 AS one FROM outbox_timers
           WHERE fire_at <= (SELECT {next_retry}) AND (due_at < {minute_ago} OR last_error IS NOT NULL)
           ORDER BY fire_at LIMIT {COUNT_LIMIT}) overdue"
    );
    fetch_one(db, &sql, &[]).await
}
