//! What metrics show beside the backlog: tables, relays, and what consumers have parked.

use super::Dialect;

/// No statement reads more than a few rows, but for parked events, of which so many are looked at as it is told.
#[derive(Debug)]
pub(crate) struct SurveyTexts {
    /// → name, bytes of the table, bytes of its indexes, dead rows; null where the database does not know
    pub(crate) tables: &'static str,
    /// → live relays, lanes that no relay holds
    pub(crate) relays: &'static str,
    /// most rows looked at → consumer, reason, rows, age in ms of the oldest. Those that only wait behind another are looked at by
    /// themselves, so that none of them hides one that waits for a repair
    pub(crate) parked: &'static str,
    /// → relay, ms that its heartbeat is still fresh for (below zero: since it ended), ms since it began
    pub(crate) heartbeats: &'static str,
    /// → lane, relay or null, ms that its lease is still good for
    pub(crate) owners: &'static str,
    /// most rows looked at → events recorded in the last minute, those of them that wait
    pub(crate) recent: &'static str,
    /// → how full the server's queue of notifications is, from 0 to 1
    pub(crate) notifications: Option<&'static str>,
}

/// The tables that grow, or that are written so often that dead rows would slow them down.
macro_rules! names {
    () => {
        "('outbox_events', 'outbox_pending', 'outbox_published', 'outbox_holds', 'outbox_sequences', 'outbox_lanes', \
         'outbox_idempotency_keys', 'processed_events', 'consumer_parked', 'consumer_positions', 'consumer_effects')"
    };
}

#[cfg(feature = "postgres")]
const POSTGRES: SurveyTexts = SurveyTexts {
    // Only those that a statement without a schema would find, and on which this login has a right, as MariaDB does by itself.
    tables: concat!(
        "SELECT CAST(s.relname AS text) AS name, pg_table_size(s.relid) AS data_bytes, \
          pg_indexes_size(s.relid) AS index_bytes, s.n_dead_tup AS dead_rows \
        FROM pg_stat_user_tables s WHERE pg_table_is_visible(s.relid) AND has_table_privilege(s.relid, 'SELECT, INSERT') \
          AND s.relname IN ",
        names!()
    ),
    relays: "SELECT (SELECT count(*) FROM outbox_relays WHERE heartbeat_until > clock_timestamp()) AS live, \
          (SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NULL OR claim_until < clock_timestamp()) AS free",
    parked: "SELECT consumer_name, reason, count(*) AS rows, \
          CAST(EXTRACT(EPOCH FROM clock_timestamp() - min(since)) * 1000 AS bigint) AS age \
        FROM ((SELECT consumer_name, reason, since FROM consumer_parked WHERE reason <> 'behind_parked' LIMIT $1) \
          UNION ALL (SELECT consumer_name, reason, since FROM (SELECT consumer_name, reason, since FROM consumer_parked \
              WHERE (SELECT EXISTS (SELECT 1 FROM consumer_parked)) LIMIT $1) first_rows \
            WHERE reason = 'behind_parked')) few GROUP BY consumer_name, reason",
    heartbeats: "SELECT relay_id, CAST(EXTRACT(EPOCH FROM heartbeat_until - clock_timestamp()) * 1000 AS bigint) AS fresh, \
          CAST(EXTRACT(EPOCH FROM clock_timestamp() - started_at) * 1000 AS bigint) AS age \
        FROM outbox_relays ORDER BY started_at, relay_id",
    owners: "SELECT lane, claimed_by, \
          CAST(EXTRACT(EPOCH FROM claim_until - clock_timestamp()) * 1000 AS bigint) AS fresh FROM outbox_lanes ORDER BY lane",
    recent: "SELECT count(*) AS recorded, count(p.event_id) AS waiting FROM (SELECT event_id FROM outbox_events \
          WHERE recorded_at > (SELECT clock_timestamp() - interval '1 minute') ORDER BY recorded_at DESC LIMIT $1) e \
        LEFT JOIN outbox_pending p ON p.event_id = e.event_id",
    notifications: Some("SELECT pg_notification_queue_usage() AS usage"),
};

#[cfg(feature = "sqlite")]
const SQLITE: SurveyTexts = SurveyTexts {
    tables: concat!(
        "SELECT name, CAST(NULL AS INTEGER) AS data_bytes, CAST(NULL AS INTEGER) AS index_bytes, \
          CAST(NULL AS INTEGER) AS dead_rows FROM sqlite_master WHERE type = 'table' AND name IN ",
        names!()
    ),
    relays: "SELECT (SELECT count(*) FROM outbox_relays \
            WHERE heartbeat_until > CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000) AS live, \
          (SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NULL \
            OR claim_until < CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000) AS free",
    parked: "SELECT consumer_name, reason, count(*) AS rows, \
          (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 - min(since)) / 1000 AS age \
        FROM (SELECT * FROM (SELECT consumer_name, reason, since FROM consumer_parked WHERE reason <> 'behind_parked' LIMIT ?1) \
          UNION ALL SELECT * FROM (SELECT consumer_name, reason, since FROM consumer_parked LIMIT ?1) \
            WHERE reason = 'behind_parked') GROUP BY consumer_name, reason",
    heartbeats: "SELECT relay_id, \
          (heartbeat_until - CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000) / 1000 AS fresh, \
          (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 - started_at) / 1000 AS age \
        FROM outbox_relays ORDER BY started_at, relay_id",
    owners: "SELECT lane, claimed_by, \
          (claim_until - CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000) / 1000 AS fresh \
        FROM outbox_lanes ORDER BY lane",
    recent: "SELECT count(*) AS recorded, count(p.event_id) AS waiting FROM (SELECT event_id FROM outbox_events \
          WHERE recorded_at > CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 - 60000000 \
          ORDER BY recorded_at DESC LIMIT ?1) e LEFT JOIN outbox_pending p ON p.event_id = e.event_id",
    notifications: None,
};

/// `InnoDB` estimates the sizes.
#[cfg(feature = "mysql")]
const MYSQL: SurveyTexts = SurveyTexts {
    tables: concat!(
        "SELECT CAST(table_name AS CHAR) AS name, CAST(data_length AS SIGNED) AS data_bytes, \
          CAST(index_length AS SIGNED) AS index_bytes, CAST(NULL AS SIGNED) AS dead_rows \
        FROM information_schema.tables WHERE table_schema = DATABASE() AND table_name IN ",
        names!()
    ),
    relays: "SELECT (SELECT count(*) FROM outbox_relays WHERE heartbeat_until > UTC_TIMESTAMP(6)) AS live, \
          (SELECT count(*) FROM outbox_lanes WHERE claimed_by IS NULL OR claim_until < UTC_TIMESTAMP(6)) AS free",
    parked: "SELECT consumer_name, reason, count(*) AS `rows`, \
          CAST(TIMESTAMPDIFF(MICROSECOND, min(since), UTC_TIMESTAMP(6)) DIV 1000 AS SIGNED) AS age \
        FROM ((SELECT consumer_name, reason, since FROM consumer_parked \
            WHERE reason IN ('newer_version', 'gap', 'failing', 'quarantined', 'sequence_conflict') LIMIT ?1) \
          UNION ALL (SELECT consumer_name, reason, since FROM (SELECT consumer_name, reason, since FROM consumer_parked LIMIT ?1) first_rows \
            WHERE reason = 'behind_parked')) few GROUP BY consumer_name, reason",
    heartbeats: "SELECT relay_id, \
          CAST(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), heartbeat_until) DIV 1000 AS SIGNED) AS fresh, \
          CAST(TIMESTAMPDIFF(MICROSECOND, started_at, UTC_TIMESTAMP(6)) DIV 1000 AS SIGNED) AS age \
        FROM outbox_relays ORDER BY started_at, relay_id",
    owners: "SELECT lane, claimed_by, \
          CAST(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), claim_until) DIV 1000 AS SIGNED) AS fresh \
        FROM outbox_lanes ORDER BY lane",
    recent: "SELECT count(*) AS recorded, count(p.event_id) AS waiting FROM (SELECT event_id FROM outbox_events \
          WHERE recorded_at > UTC_TIMESTAMP(6) - INTERVAL 1 MINUTE ORDER BY recorded_at DESC LIMIT ?1) e \
        LEFT JOIN outbox_pending p ON p.event_id = e.event_id",
    notifications: None,
};

impl Dialect {
    pub(crate) fn survey(self) -> &'static SurveyTexts {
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
