CREATE TABLE outbox_replays (
  replay_id uuid PRIMARY KEY NOT NULL,
  selection text NOT NULL,
  bound timestamptz NOT NULL,
  cursor_type text NOT NULL,
  cursor_id text NOT NULL,
  cursor_sequence bigint NOT NULL,
  pass bigint NOT NULL DEFAULT 0,
  sent bigint NOT NULL DEFAULT 0,
  undecodable bigint NOT NULL DEFAULT 0,
  rejected bigint NOT NULL DEFAULT 0,
  state text NOT NULL CHECK (state IN ('running', 'done', 'stopped', 'failed')),
  fence bigint NOT NULL,
  heartbeat_until timestamptz NOT NULL,
  started_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE TABLE outbox_replay_deferred (
  replay_id uuid NOT NULL,
  aggregate_type text NOT NULL,
  aggregate_id text NOT NULL,
  aggregate_sequence bigint NOT NULL,
  PRIMARY KEY (replay_id, aggregate_type, aggregate_id)
);
