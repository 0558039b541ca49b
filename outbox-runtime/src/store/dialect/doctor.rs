//! What may be wrong with a database, asked in its own words.

use super::Dialect;

#[derive(Debug)]
pub(crate) struct DoctorTexts {
    /// → name, value of settings that matter
    pub(crate) settings: &'static str,
    /// → names of the tables that a statement without a schema would find
    pub(crate) tables: &'static str,
    /// → names of the indexes that can be used
    pub(crate) indexes: &'static str,
    /// → now
    pub(crate) now: &'static str,
    /// The index over the age of events.
    pub(crate) age_index: &'static str,
    /// → ms since the oldest open transaction of this database began, of those that this login may see; whether it sees all
    pub(crate) oldest_transaction: Option<&'static str>,
    /// → consumer, replay, ms since live events were first kept out
    pub(crate) rebuilds: &'static str,
    /// replay → whether somebody runs it
    pub(crate) is_running: &'static str,
}

#[cfg(feature = "postgres")]
const POSTGRES: DoctorTexts = DoctorTexts {
    settings: "SELECT name, setting FROM pg_settings WHERE name IN ('autovacuum', 'track_counts', 'fsync', \
          'synchronous_commit', 'default_transaction_isolation', 'transaction_read_only')",
    tables: "SELECT CAST(relname AS text) AS name FROM pg_class WHERE relkind IN ('r', 'p') AND pg_table_is_visible(oid)",
    indexes: "SELECT CAST(c.relname AS text) AS name FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid \
        WHERE i.indisvalid AND pg_table_is_visible(i.indrelid)",
    now: "SELECT clock_timestamp() AS now",
    age_index: "outbox_events_age",
    oldest_transaction: Some(
        "SELECT CAST(EXTRACT(EPOCH FROM clock_timestamp() - min(xact_start)) * 1000 AS bigint) AS age, \
          pg_has_role('pg_read_all_stats', 'USAGE') AS sees_all \
        FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend' \
          AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)",
    ),
    rebuilds: "SELECT consumer_name, replay_id, CAST(EXTRACT(EPOCH FROM clock_timestamp() - since) * 1000 AS bigint) AS age \
        FROM consumer_rebuilds ORDER BY since, consumer_name",
    is_running: "SELECT state = 'running' AND heartbeat_until > clock_timestamp() AS is_running \
        FROM outbox_replays WHERE replay_id = $1",
};

#[cfg(feature = "sqlite")]
const SQLITE: DoctorTexts = DoctorTexts {
    settings: "SELECT 'journal_mode', journal_mode FROM pragma_journal_mode",
    tables: "SELECT name FROM sqlite_master WHERE type = 'table'",
    indexes: "SELECT name FROM sqlite_master WHERE type = 'index'",
    now: "SELECT CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 AS now",
    age_index: "outbox_events_recorded",
    oldest_transaction: None,
    rebuilds: "SELECT consumer_name, replay_id, \
          (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 - since) / 1000 AS age \
        FROM consumer_rebuilds ORDER BY since, consumer_name",
    is_running: "SELECT state = 'running' \
          AND heartbeat_until > CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 AS is_running \
        FROM outbox_replays WHERE replay_id = ?1",
};

/// `MariaDB` and `MySQL` have different names for the isolation.
#[cfg(feature = "mysql")]
const MYSQL: DoctorTexts = DoctorTexts {
    settings: "SHOW VARIABLES WHERE Variable_name IN ('tx_isolation', 'transaction_isolation', 'log_bin', 'binlog_format', \
          'innodb_flush_log_at_trx_commit', 'max_allowed_packet', 'read_only')",
    tables: "SELECT CAST(table_name AS CHAR) AS name FROM information_schema.tables WHERE table_schema = DATABASE()",
    indexes: "SELECT DISTINCT CAST(index_name AS CHAR) AS name FROM information_schema.statistics \
        WHERE table_schema = DATABASE()",
    now: "SELECT UTC_TIMESTAMP(6) AS now",
    age_index: "outbox_events_recorded",
    oldest_transaction: None,
    rebuilds: "SELECT consumer_name, replay_id, \
          CAST(TIMESTAMPDIFF(MICROSECOND, since, UTC_TIMESTAMP(6)) DIV 1000 AS SIGNED) AS age \
        FROM consumer_rebuilds ORDER BY since, consumer_name",
    is_running: "SELECT state = 'running' AND heartbeat_until > UTC_TIMESTAMP(6) AS is_running \
        FROM outbox_replays WHERE replay_id = ?1",
};

/// What each part of the library must be allowed to do, with a table that it needs. None changes a row. Columns
/// without a default are named: `MariaDB` asks for them before it looks for rows.
pub(crate) const PROBES: [(&str, &str, &[&str]); 4] = [
    (
        "save events",
        "outbox_events",
        &[
            "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, occurred_at) \
                SELECT NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "INSERT INTO outbox_pending (lane, event_id) \
                SELECT NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "UPDATE outbox_sequences SET last_sequence = 0 WHERE 1 = 0",
        ],
    ),
    (
        "run a relay",
        "outbox_events",
        &[
            "UPDATE outbox_lanes SET claim_until = NULL WHERE 1 = 0",
            "UPDATE outbox_pending SET held = held WHERE 1 = 0",
            "DELETE FROM outbox_pending WHERE 1 = 0",
            "INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state) \
                SELECT NULL, NULL, NULL, NULL, NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "UPDATE outbox_holds SET retry_at = NULL WHERE 1 = 0",
            "DELETE FROM outbox_holds WHERE 1 = 0",
            "INSERT INTO outbox_relays (relay_id, heartbeat_until) \
                SELECT NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "UPDATE outbox_relays SET heartbeat_until = heartbeat_until WHERE 1 = 0",
            "DELETE FROM outbox_relays WHERE 1 = 0",
            "SELECT e.event_id FROM outbox_events e JOIN outbox_repairs r ON r.event_id = e.event_id WHERE 1 = 0",
        ],
    ),
    (
        "run a consumer",
        "processed_events",
        &[
            "INSERT INTO processed_events (consumer_name, event_id) \
                SELECT NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "INSERT INTO consumer_parked (consumer_name, event_id, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason) \
                SELECT NULL, NULL, NULL, NULL, NULL, NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "UPDATE consumer_parked SET retry_at = NULL WHERE 1 = 0",
            "DELETE FROM consumer_parked WHERE 1 = 0",
            "INSERT INTO consumer_positions (consumer_name, aggregate_type, aggregate_id, last_sequence) \
                SELECT NULL, NULL, NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "UPDATE consumer_positions SET last_sequence = 0 WHERE 1 = 0",
        ],
    ),
    (
        "repair quarantined events",
        "outbox_events",
        &[
            "INSERT INTO outbox_repairs (event_id, kind, who, why) \
                SELECT NULL, NULL, NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
            "INSERT INTO outbox_audit (audit_id, event_id, kind, who, why) \
                SELECT NULL, NULL, NULL, NULL, NULL FROM (SELECT 1 AS one) none WHERE 1 = 0",
        ],
    ),
];

/// The indexes without which statements become slow as the tables grow, with the table that each belongs to. Those that a
/// database makes with a primary key are not among them.
pub(crate) const INDEXES: [(&str, &str); 7] = [
    ("outbox_pending", "outbox_pending_reading"),
    ("outbox_holds", "outbox_holds_due"),
    ("outbox_idempotency_keys", "outbox_idempotency_keys_recorded"),
    ("processed_events", "processed_events_age"),
    ("consumer_parked", "consumer_parked_order"),
    ("consumer_parked", "consumer_parked_due"),
    ("consumer_parked", "consumer_parked_heads"),
];

impl Dialect {
    pub(crate) fn doctor(self) -> &'static DoctorTexts {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => &MYSQL,
            #[cfg(feature = "postgres")]
            Self::Postgres => &POSTGRES,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => &SQLITE,
        }
    }
}
