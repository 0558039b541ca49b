-- One row for each consumer: every delivery looks at it, a rebuild closes it.
CREATE TABLE consumer_rebuild_locks (
  consumer_name TEXT PRIMARY KEY NOT NULL,
  -- The rebuild that has closed it.
  closed_by TEXT,
  -- The rebuild that has opened it again.
  last_rebuild TEXT
);
-- Who wants the consumer to itself: while its row stands, live events are parked and nothing parked is due.
CREATE TABLE consumer_rebuilds (
  consumer_name TEXT PRIMARY KEY NOT NULL,
  replay_id TEXT NOT NULL,
  since INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)
);
