//! An event that gives no trouble, all in one statement.

use super::Dialect;

/// A run that is frozen, or whose machine has gone, would keep its aggregates from all others for as long as TCP allows: hours. A limit
/// that the connection has already stands.
#[cfg(feature = "postgres")]
macro_rules! patience {
    () => {
        "set_config('idle_in_transaction_session_timeout', \
           COALESCE(NULLIF(current_setting('idle_in_transaction_session_timeout'), '0'), '60s'), true)"
    };
}
#[cfg(feature = "postgres")]
pub(super) use patience;

/// Consumer, type, id, sequence, event id → whether the inbox did not know it; no row, and nothing changed, unless nobody
/// wants the gate closed, nothing of the aggregate is parked and the event is the next of its aggregate.
///
/// The statement sees what was committed when it began, and what it waits for may have changed that. So the gate is passed
/// only if it is free, and a position that somebody has written since (another `xmin`) is left alone, for whoever parks an
/// event writes it first. Without a position nothing would show that; then only number 1 has none before it.
#[cfg(feature = "postgres")]
const POSTGRES: &str = concat!(
    "WITH patience AS MATERIALIZED (SELECT ",
    patience!(),
    "\
), gate AS MATERIALIZED (
  SELECT g.consumer_name FROM patience CROSS JOIN consumer_rebuild_locks g
  WHERE g.consumer_name = $1 AND g.closed_by IS NULL
    AND NOT EXISTS (SELECT 1 FROM consumer_rebuilds r WHERE r.consumer_name = $1)
  FOR SHARE OF g SKIP LOCKED
), moved AS (
  INSERT INTO consumer_positions AS p (consumer_name, aggregate_type, aggregate_id, last_sequence)
  SELECT $1, $2, $3, $4 FROM gate
  WHERE NOT EXISTS (SELECT 1 FROM consumer_parked q
    WHERE q.consumer_name = $1 AND q.aggregate_type = $2 AND q.aggregate_id = $3)
    AND ($4 = 1 OR EXISTS (SELECT 1 FROM consumer_positions b
      WHERE b.consumer_name = $1 AND b.aggregate_type = $2 AND b.aggregate_id = $3))
  ON CONFLICT (consumer_name, aggregate_type, aggregate_id) DO UPDATE SET last_sequence = excluded.last_sequence
    WHERE p.last_sequence = excluded.last_sequence - 1 AND p.xmin = (SELECT b.xmin FROM consumer_positions b
      WHERE b.consumer_name = $1 AND b.aggregate_type = $2 AND b.aggregate_id = $3)
  RETURNING consumer_name
), inbox AS (
  INSERT INTO processed_events (consumer_name, event_id) SELECT consumer_name, $5 FROM moved
  ON CONFLICT DO NOTHING RETURNING event_id
)
SELECT EXISTS (SELECT 1 FROM inbox) AS is_first FROM moved"
);

impl Dialect {
    /// `None`: several statements tell, as they do of all that is not like this.
    pub(crate) fn pass_next(self) -> Option<&'static str> {
        match self {
            #[cfg(feature = "postgres")]
            Self::Postgres => Some(POSTGRES),
            #[allow(unreachable_patterns, reason = "a build for PostgreSQL alone")]
            _ => None,
        }
    }
}
