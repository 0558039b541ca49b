//! Puts many heads aside at once that are not to be published yet.

use super::Dialect;

/// Event ids → a hold for each that is pending still. What it says stands in the tables already, so a statement is enough for any
/// number: a hundred thousand scheduled events would keep a lane busy for a minute with one statement each.
#[cfg(feature = "postgres")]
const POSTGRES: &str = "INSERT INTO outbox_holds AS h (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, \
      state, retry_at) \
    SELECT COALESCE(p.sequence_name, e.aggregate_type), e.aggregate_id, p.lane, p.event_id, e.aggregate_sequence, \
      'scheduled', p.available_at \
    FROM outbox_pending p JOIN outbox_events e ON e.event_id = p.event_id WHERE p.event_id = ANY ($1) \
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET lane = excluded.lane, event_id = excluded.event_id, \
      aggregate_sequence = excluded.aggregate_sequence, state = excluded.state, released_through = NULL, \
      attempt_count = 0, retry_at = excluded.retry_at, last_error = NULL, \
      since = CASE WHEN h.event_id = excluded.event_id THEN h.since ELSE excluded.since END";

#[cfg(feature = "sqlite")]
const SQLITE: &str = "INSERT INTO outbox_holds AS h (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, \
      state, retry_at) \
    SELECT COALESCE(p.sequence_name, e.aggregate_type), e.aggregate_id, p.lane, p.event_id, e.aggregate_sequence, \
      'scheduled', p.available_at \
    FROM json_each(?1) j CROSS JOIN outbox_pending p ON p.event_id = j.value \
    CROSS JOIN outbox_events e ON e.event_id = p.event_id WHERE true \
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET lane = excluded.lane, event_id = excluded.event_id, \
      aggregate_sequence = excluded.aggregate_sequence, state = excluded.state, released_through = NULL, \
      attempt_count = 0, retry_at = excluded.retry_at, last_error = NULL, \
      since = CASE WHEN h.event_id = excluded.event_id THEN h.since ELSE excluded.since END";

/// `since` first: an assignment sees those before it.
#[cfg(feature = "mysql")]
const MYSQL: &str = "INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state, retry_at) \
    SELECT COALESCE(p.sequence_name, e.aggregate_type), e.aggregate_id, p.lane, p.event_id, e.aggregate_sequence, \
      'scheduled', p.available_at \
    FROM JSON_TABLE(?1, '$[*]' COLUMNS (event_id char(36) CHARACTER SET ascii COLLATE ascii_bin PATH '$')) j \
    STRAIGHT_JOIN outbox_pending p ON p.event_id = j.event_id \
    STRAIGHT_JOIN outbox_events e ON e.event_id = p.event_id \
    ON DUPLICATE KEY UPDATE \
      since = CASE WHEN outbox_holds.event_id = VALUES(event_id) THEN outbox_holds.since ELSE UTC_TIMESTAMP(6) END, \
      lane = VALUES(lane), event_id = VALUES(event_id), aggregate_sequence = VALUES(aggregate_sequence), \
      state = VALUES(state), released_through = NULL, attempt_count = 0, retry_at = VALUES(retry_at), last_error = NULL";

impl Dialect {
    /// See [`holds::write`](crate::store::outbox::holds::write).
    pub(crate) fn schedule(self) -> &'static str {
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
