//! Table sizes and the state of relays and consumers, for status reports and metrics.

use std::time::Duration;

use sea_orm::DatabaseConnection;

use super::query::{fetch, fetch_one, millis_since, skip_if_empty};
use crate::{
    db::{Dialect, FromRow, StoreError},
    store::parked_event::Reason,
};

/// The maximum number of rows in each of the two samples of [`parked_sample`].
const PARKED_SAMPLE: i64 = 20_000;

/// Tables that grow, or that are updated often enough to bloat.
const MONITORED_TABLES: &str = "'outbox_events', 'outbox_pending', 'outbox_published', 'outbox_holds',
    'outbox_sequences', 'outbox_lanes', 'outbox_idempotency_keys', 'outbox_consumer_processed',
    'outbox_consumer_parked', 'outbox_consumer_positions', 'outbox_consumer_effects', 'outbox_consumer_sagas',
    'outbox_consumer_repairs', 'outbox_feed', 'outbox_audit', 'outbox_timers', 'outbox_repairs',
    'outbox_consumer_saga_buffer', 'outbox_consumer_saga_keys', 'outbox_consumer_attempts', 'outbox_consumer_erasures',
    'outbox_consumer_omissions', 'outbox_consumer_documents'";

#[derive(Debug, FromRow)]
pub(crate) struct TableStats {
    pub(crate) name: String,
    /// The size with indexes, from the catalog. MySQL estimates it, and SQLite does not report it.
    pub(crate) bytes: Option<i64>,
}

/// Returns the monitored tables that exist and on which the role has a privilege.
pub(crate) async fn tables(db: &DatabaseConnection) -> Result<Vec<TableStats>, StoreError> {
    let sql = match Dialect::of(db)? {
        Dialect::Postgres => format!(
            "SELECT CAST(s.relname AS text) AS name, pg_total_relation_size(s.relid) AS bytes
             FROM pg_stat_user_tables s
             WHERE pg_table_is_visible(s.relid) AND has_table_privilege(s.relid, 'SELECT, INSERT')
               AND s.relname IN ({MONITORED_TABLES})"
        ),
        Dialect::MySql => format!(
            "SELECT CAST(table_name AS CHAR) AS name, CAST(data_length + index_length AS SIGNED) AS bytes
             FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name IN ({MONITORED_TABLES})"
        ),
        Dialect::Sqlite => format!(
            "SELECT name, NULL AS bytes FROM sqlite_master WHERE type = 'table' AND name IN ({MONITORED_TABLES})"
        ),
    };
    fetch(db, &sql, &[]).await
}

/// Returns the size of a SQLite database. The size of a single table would require reading all of its pages.
pub(crate) async fn sqlite_file_bytes(db: &DatabaseConnection) -> Result<i64, StoreError> {
    fetch_one(db, "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size", &[]).await
}

/// A relay that is registered in the database.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct RelayInfo {
    /// The relay's ID, which changes on every start.
    pub relay: String,
    /// Whether the relay's heartbeat is current.
    pub is_live: bool,
    /// The time since the heartbeat expired, or `None` if the relay is live.
    pub heartbeat_overdue: Option<Duration>,
    /// The time since the relay started.
    pub age: Duration,
    /// The number of lanes on which the relay has a current lease.
    pub lanes: u64,
    /// Whether the relay leaves all lanes to others, because it is stopping or cannot reach a broker.
    pub is_standby: bool,
    /// Why the relay could not publish at its last heartbeat.
    pub error: Option<String>,
}

/// Returns all registered relays, oldest first.
pub(crate) async fn relays(db: &DatabaseConnection) -> Result<Vec<RelayInfo>, StoreError> {
    let dialect = Dialect::of(db)?;
    let now = dialect.now();
    let age = millis_since(dialect, "started_at");
    let overdue = millis_since(dialect, "heartbeat_until");
    let sql = format!(
        "SELECT relay_id AS relay, standby AS is_standby, error, {age} AS age, heartbeat_until > {now} AS is_live,
           CASE WHEN heartbeat_until <= {now} THEN {overdue} END AS heartbeat_overdue,
           (SELECT count(*) FROM outbox_lanes l WHERE l.claimed_by = r.relay_id AND l.claim_until > {now}) AS lanes
         FROM outbox_relays r ORDER BY started_at, relay_id"
    );
    fetch(db, &sql, &[]).await
}

/// A lane and the relay that publishes its events.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct LaneOwner {
    /// The lane number, starting at 0.
    pub lane: i16,
    /// The relay with a current lease. If `None`, the lane's events wait until a relay claims it.
    pub relay: Option<String>,
}

/// Returns all lanes in ascending order.
pub(crate) async fn lanes(db: &DatabaseConnection) -> Result<Vec<LaneOwner>, StoreError> {
    let now = Dialect::of(db)?.now();
    let sql = format!(
        "SELECT lane, CASE WHEN claim_until > {now} THEN claimed_by END AS relay FROM outbox_lanes ORDER BY lane"
    );
    fetch(db, &sql, &[]).await
}

/// The events that one consumer has parked for one reason.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct ParkedCount {
    /// The name of the consumer.
    pub consumer: String,
    /// Why the events are parked, or `None` if they are only parked behind an earlier event.
    pub reason: Option<Reason>,
    /// The number of events.
    pub events: u64,
    /// The time since the oldest event was parked.
    pub oldest: Duration,
}

/// Returns a query for `columns` of a sample of the parked events, with the limit `$1`. They must include `reason`.
///
/// Blocked events (`behind_parked`) are sampled separately so that they cannot crowd out an event that needs a repair.
fn parked_sample(dialect: Dialect, columns: &str) -> String {
    let select = format!("SELECT {columns} FROM");
    let is_head = if dialect == Dialect::MySql {
        // MySQL has no partial indexes. Listing the reasons lets it use `outbox_consumer_parked_heads`.
        "reason IN ('newer_version', 'gap', 'failing', 'unavailable', 'quarantined', 'sequence_conflict')"
    } else {
        "reason <> 'behind_parked'"
    };
    let guard = skip_if_empty(dialect, "outbox_consumer_parked");
    format!(
        "{select} ({select} outbox_consumer_parked WHERE {is_head} LIMIT $1) heads
         UNION ALL {select} ({select} outbox_consumer_parked {guard} LIMIT $1) first_rows
         WHERE reason = 'behind_parked'"
    )
}

/// Counts parked events by consumer and reason.
pub(crate) async fn parked_groups(db: &DatabaseConnection) -> Result<Vec<ParkedCount>, StoreError> {
    let dialect = Dialect::of(db)?;
    let samples = parked_sample(dialect, "consumer_name, reason, since");
    let age = millis_since(dialect, "min(since)");
    let sql = format!(
        "SELECT consumer_name AS consumer, NULLIF(reason, 'behind_parked') AS reason, count(*) AS events, {age} AS oldest
         FROM ({samples}) sampled GROUP BY sampled.consumer_name, sampled.reason"
    );
    fetch(db, &sql, &[PARKED_SAMPLE.into()]).await
}

/// A job with `Missed::Last` whose failures began before its parked occurrences, whose ages therefore understate them.
#[derive(Debug, FromRow)]
pub(crate) struct FailingJob {
    pub(crate) consumer: String,
    pub(crate) name: String,
    pub(crate) failing_for: Duration,
}

pub(crate) async fn failing_jobs(db: &DatabaseConnection) -> Result<Vec<FailingJob>, StoreError> {
    let dialect = Dialect::of(db)?;
    let samples = parked_sample(dialect, "consumer_name, ordering_key, aggregate_id, supersedable, reason, since");
    let age = millis_since(dialect, "p.failing_since");
    let sql = format!(
        "SELECT job.consumer_name AS consumer, job.aggregate_id AS name, {age} AS failing_for
         FROM (SELECT consumer_name, ordering_key, aggregate_id, min(since) AS first_parked FROM ({samples}) sampled
               WHERE supersedable GROUP BY consumer_name, ordering_key, aggregate_id) job
         JOIN outbox_consumer_positions p ON p.consumer_name = job.consumer_name AND p.ordering_key = job.ordering_key
         WHERE p.failing_since < job.first_parked ORDER BY consumer, name"
    );
    fetch(db, &sql, &[PARKED_SAMPLE.into()]).await
}
