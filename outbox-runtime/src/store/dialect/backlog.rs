//! What waits in the queue, counted so that it stays cheap when there is much of it.

use super::Dialect;

/// Nothing here looks at more rows than it is told to, but for holds, of which each is an aggregate that waits.
#[derive(Debug)]
pub(crate) struct BacklogTexts {
    /// most rows looked at → lane, rows
    pub(crate) lanes: &'static str,
    /// → rows, where there are more than were looked at
    pub(crate) many: &'static str,
    /// What `many` tells is the number itself.
    pub(crate) many_is_exact: bool,
    /// → held, scheduled, quarantined
    pub(crate) holds: &'static str,
    /// rows looked at in each lane → type of aggregate, age in ms of an event that could be published, the oldest of its type
    /// among them
    pub(crate) oldest: &'static str,
    /// → type of aggregate, age in ms of the head of the hold of this type that has stood longest, `is_due`: one that was scheduled, and whose
    /// time has come. These are another group, since nothing but a relay is missing
    pub(crate) oldest_held: &'static str,
}

/// Live rows as the statistics collector counts them, at most about a second old. Where it was reset by a crash, the density
/// that the last VACUUM or ANALYZE saw. Whether there are holds at all is asked by the index: the table stays as large as it ever was.
#[cfg(feature = "postgres")]
const POSTGRES: BacklogTexts = BacklogTexts {
    lanes: "SELECT lane, count(*) AS rows FROM (SELECT lane FROM outbox_pending LIMIT $1) few GROUP BY lane",
    many: "SELECT CAST(GREATEST(pg_stat_get_live_tuples(c.oid), CASE WHEN pg_stat_get_live_tuples(c.oid) = 0 \
          AND c.reltuples > 0 AND c.relpages > 0 \
          THEN c.reltuples / c.relpages * (pg_relation_size(c.oid) / current_setting('block_size')::integer) \
          ELSE 0 END) AS bigint) AS rows \
        FROM pg_class c WHERE c.oid = to_regclass('outbox_pending')",
    many_is_exact: false,
    holds: "SELECT count(*) AS held, count(*) FILTER (WHERE state = 'scheduled') AS scheduled, \
          count(*) FILTER (WHERE state = 'quarantined') AS quarantined FROM outbox_holds \
        WHERE (SELECT EXISTS (SELECT 1 FROM outbox_holds))",
    oldest: "SELECT e.aggregate_type, CAST(EXTRACT(EPOCH FROM clock_timestamp() \
          - min(GREATEST(e.recorded_at, p.available_at))) * 1000 AS bigint) AS age \
        FROM outbox_lanes l CROSS JOIN LATERAL ( \
          SELECT q.event_id, q.available_at FROM outbox_pending q WHERE q.lane = l.lane AND NOT q.held \
          ORDER BY q.position LIMIT $1) p \
        JOIN outbox_events e ON e.event_id = p.event_id \
        WHERE p.available_at IS NULL OR p.available_at <= clock_timestamp() GROUP BY e.aggregate_type",
    oldest_held: "SELECT e.aggregate_type, head.is_due, \
          CAST(EXTRACT(EPOCH FROM clock_timestamp() - GREATEST(e.recorded_at, p.available_at)) * 1000 AS bigint) AS age \
        FROM (SELECT DISTINCT ON (h.aggregate_type, h.state = 'scheduled') h.event_id, h.state = 'scheduled' AS is_due \
          FROM outbox_holds h WHERE h.state <> 'releasing' AND (h.state <> 'scheduled' OR h.retry_at <= clock_timestamp()) \
          ORDER BY h.aggregate_type, h.state = 'scheduled', CASE h.state WHEN 'scheduled' THEN h.retry_at ELSE h.since END) head \
        JOIN outbox_pending p ON p.event_id = head.event_id JOIN outbox_events e ON e.event_id = head.event_id",
};

/// Counting the rows of the table takes 25 ms for a million, counting the entries of its only full index 30 ms, longer where `SQLite`
/// was compiled without optimisation.
#[cfg(feature = "sqlite")]
const SQLITE: BacklogTexts = BacklogTexts {
    lanes: "SELECT lane, count(*) AS rows FROM (SELECT lane FROM outbox_pending LIMIT ?1) GROUP BY lane",
    many: "SELECT count(*) AS rows FROM outbox_pending NOT INDEXED",
    many_is_exact: true,
    holds: "SELECT count(*) AS held, count(*) FILTER (WHERE state = 'scheduled') AS scheduled, \
          count(*) FILTER (WHERE state = 'quarantined') AS quarantined FROM outbox_holds",
    // No lateral join: positions are looked for lane by lane.
    oldest: "SELECT e.aggregate_type, (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 \
          - min(max(e.recorded_at, COALESCE(p.available_at, 0)))) / 1000 AS age \
        FROM outbox_lanes l JOIN outbox_pending p ON p.position IN ( \
          SELECT q.position FROM outbox_pending q WHERE q.lane = l.lane AND NOT q.held ORDER BY q.position LIMIT ?1) \
        JOIN outbox_events e ON e.event_id = p.event_id \
        WHERE p.available_at IS NULL OR p.available_at <= CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 \
        GROUP BY e.aggregate_type",
    // Of each group the row with the least time: SQLite promises that of bare columns beside min().
    oldest_held: "SELECT e.aggregate_type, head.is_due, (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 \
          - max(e.recorded_at, COALESCE(p.available_at, 0))) / 1000 AS age \
        FROM (SELECT h.event_id, h.state = 'scheduled' AS is_due, \
            min(CASE h.state WHEN 'scheduled' THEN h.retry_at ELSE h.since END) FROM outbox_holds h WHERE h.state <> 'releasing' AND (h.state <> 'scheduled' \
            OR h.retry_at <= CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000) \
          GROUP BY h.aggregate_type, h.state = 'scheduled') head \
        JOIN outbox_pending p ON p.event_id = head.event_id JOIN outbox_events e ON e.event_id = head.event_id",
};

/// `InnoDB` samples some pages of a table, again when a tenth of it has changed: right within a factor of two.
#[cfg(feature = "mysql")]
const MYSQL: BacklogTexts = BacklogTexts {
    lanes: "SELECT lane, count(*) AS `rows` FROM (SELECT lane FROM outbox_pending LIMIT ?1) few GROUP BY lane",
    // MySQL caches `table_rows` for a day (`information_schema_stats_expiry`), but the planner's estimate is current.
    many: "/*M! SELECT CAST(table_rows AS SIGNED) AS `rows` FROM information_schema.tables \
          WHERE table_schema = DATABASE() AND table_name = 'outbox_pending' */ \
        /*!80000 EXPLAIN FORMAT=TRADITIONAL SELECT lane FROM outbox_pending */",
    many_is_exact: false,
    holds: "SELECT count(*) AS held, CAST(COALESCE(sum(state = 'scheduled'), 0) AS SIGNED) AS scheduled, \
          CAST(COALESCE(sum(state = 'quarantined'), 0) AS SIGNED) AS quarantined FROM outbox_holds",
    // No lateral join: the lowest of each lane that could be published. A GROUP BY makes MariaDB 10.11 lose them all.
    oldest: "SELECT e.aggregate_type, CAST(TIMESTAMPDIFF(MICROSECOND, GREATEST(e.recorded_at, \
            COALESCE(p.available_at, e.recorded_at)), UTC_TIMESTAMP(6)) DIV 1000 AS SIGNED) AS age \
        FROM (SELECT (SELECT q.position FROM outbox_pending q FORCE INDEX (outbox_pending_reading) \
            WHERE q.lane = l.lane AND q.held = 0 AND (q.available_at IS NULL OR q.available_at <= UTC_TIMESTAMP(6)) \
            ORDER BY q.position LIMIT 1) AS lowest FROM outbox_lanes l) heads \
        STRAIGHT_JOIN outbox_pending p ON p.position = heads.lowest \
        STRAIGHT_JOIN outbox_events e ON e.event_id = p.event_id",
    oldest_held: "SELECT e.aggregate_type, head.is_due, CAST(TIMESTAMPDIFF(MICROSECOND, GREATEST(e.recorded_at, \
            COALESCE(p.available_at, e.recorded_at)), UTC_TIMESTAMP(6)) DIV 1000 AS SIGNED) AS age \
        FROM (SELECT h.event_id, h.state = 'scheduled' AS is_due, ROW_NUMBER() OVER ( \
            PARTITION BY h.aggregate_type, h.state = 'scheduled' \
            ORDER BY CASE h.state WHEN 'scheduled' THEN h.retry_at ELSE h.since END) AS nth \
          FROM outbox_holds h WHERE h.state <> 'releasing' \
          AND (h.state <> 'scheduled' OR h.retry_at <= UTC_TIMESTAMP(6))) head \
        STRAIGHT_JOIN outbox_pending p ON p.event_id = head.event_id \
        STRAIGHT_JOIN outbox_events e ON e.event_id = head.event_id WHERE head.nth = 1",
};

impl Dialect {
    pub(crate) fn backlog(self) -> &'static BacklogTexts {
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
