//! The next events of one aggregate, in the columns of a read.

use super::Dialect;

/// Type, id, after which sequence, most, lane. The log knows them by number, however long the queue is.
#[cfg(feature = "postgres")]
const POSTGRES: &str = "\
SELECT p.lane, p.position, p.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
       CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END, COALESCE(r.schema_version, e.schema_version),
       COALESCE(r.payload, e.payload), e.headers, e.occurred_at, p.sequence_name, k.event_id IS NOT NULL,
       CASE WHEN p.available_at > clock_timestamp()
            THEN CAST(CEIL(EXTRACT(EPOCH FROM p.available_at - clock_timestamp()) * 1000) AS bigint) END
FROM (SELECT * FROM outbox_events WHERE aggregate_type = $1 AND aggregate_id = $2 AND aggregate_sequence > $3
      ORDER BY aggregate_sequence LIMIT $4) e
CROSS JOIN LATERAL (SELECT * FROM outbox_pending q WHERE q.event_id = e.event_id LIMIT 1) p
LEFT JOIN LATERAL (SELECT * FROM outbox_repairs q WHERE q.event_id = e.event_id LIMIT 1) r ON true
LEFT JOIN outbox_holds k
  ON k.aggregate_type = COALESCE(p.sequence_name, e.aggregate_type) AND k.aggregate_id = e.aggregate_id
  AND e.aggregate_sequence >= k.aggregate_sequence
  AND NOT (k.state = 'releasing' AND e.aggregate_sequence <= k.released_through)
WHERE p.lane = $5 AND NOT p.held ORDER BY e.aggregate_sequence";

#[cfg(feature = "sqlite")]
const SQLITE: &str = "\
SELECT p.lane, p.position, p.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
       CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END, COALESCE(r.schema_version, e.schema_version),
       COALESCE(r.payload, e.payload), e.headers, e.occurred_at, p.sequence_name, k.event_id IS NOT NULL,
       CASE WHEN p.available_at > CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000
            THEN (p.available_at - CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000 + 999) / 1000 END
FROM (SELECT * FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_sequence > ?3
      ORDER BY aggregate_sequence LIMIT ?4) e
CROSS JOIN outbox_pending p ON p.event_id = e.event_id
LEFT JOIN outbox_repairs r ON r.event_id = e.event_id
LEFT JOIN outbox_holds k
  ON k.aggregate_type = COALESCE(p.sequence_name, e.aggregate_type) AND k.aggregate_id = e.aggregate_id
  AND e.aggregate_sequence >= k.aggregate_sequence
  AND NOT (k.state = 'releasing' AND e.aggregate_sequence <= k.released_through)
WHERE p.lane = ?5 AND NOT p.held ORDER BY e.aggregate_sequence";

#[cfg(feature = "mysql")]
const MYSQL: &str = "\
SELECT p.lane, p.position, p.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence,
       CASE r.kind WHEN 'skip' THEN 'outbox.skipped' ELSE e.event_type END, COALESCE(r.schema_version, e.schema_version),
       COALESCE(r.payload, e.payload), e.headers, e.occurred_at, p.sequence_name, k.event_id IS NOT NULL,
       CASE WHEN p.available_at > UTC_TIMESTAMP(6)
            THEN CAST(CEIL(TIMESTAMPDIFF(MICROSECOND, UTC_TIMESTAMP(6), p.available_at) / 1000) AS SIGNED) END
FROM (SELECT * FROM outbox_events WHERE aggregate_type = ?1 AND aggregate_id = ?2 AND aggregate_sequence > ?3
      ORDER BY aggregate_sequence LIMIT ?4) e
STRAIGHT_JOIN outbox_pending p ON p.event_id = e.event_id
LEFT JOIN outbox_repairs r ON r.event_id = e.event_id
LEFT JOIN outbox_holds k
  ON k.aggregate_type = COALESCE(p.sequence_name, e.aggregate_type) AND k.aggregate_id = e.aggregate_id
  AND e.aggregate_sequence >= k.aggregate_sequence
  AND NOT (k.state = 'releasing' AND e.aggregate_sequence <= k.released_through)
WHERE p.lane = ?5 AND p.held = 0 ORDER BY e.aggregate_sequence";

impl Dialect {
    /// See [`pending::refill`](crate::store::outbox::pending::refill).
    pub(crate) fn refill(self) -> &'static str {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => MYSQL,
            #[cfg(feature = "postgres")]
            Self::Postgres => POSTGRES,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => SQLITE,
        }
    }
}
