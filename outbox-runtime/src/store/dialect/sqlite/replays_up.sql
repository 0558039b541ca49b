CREATE TABLE outbox_replays (
  replay_id TEXT PRIMARY KEY NOT NULL,
  selection TEXT NOT NULL,
  bound INTEGER NOT NULL,
  cursor_type TEXT NOT NULL,
  cursor_id TEXT NOT NULL,
  cursor_sequence INTEGER NOT NULL,
  pass INTEGER NOT NULL DEFAULT 0,
  sent INTEGER NOT NULL DEFAULT 0,
  undecodable INTEGER NOT NULL DEFAULT 0,
  rejected INTEGER NOT NULL DEFAULT 0,
  state TEXT NOT NULL CHECK (state IN ('running', 'done', 'stopped', 'failed')),
  fence INTEGER NOT NULL,
  heartbeat_until INTEGER NOT NULL,
  started_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)
);
CREATE TABLE outbox_replay_deferred (
  replay_id TEXT NOT NULL,
  aggregate_type TEXT NOT NULL,
  aggregate_id TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL,
  PRIMARY KEY (replay_id, aggregate_type, aggregate_id)
);
