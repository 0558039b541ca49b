-- Revision 1 of the inbox schema for PostgreSQL.

-- A single row, inserted when the rest of the migration has succeeded.
CREATE TABLE consumer_meta (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  inbox_id text NOT NULL,
  revision integer NOT NULL,
  -- The oldest revision whose builds can use these tables.
  compatible_revision integer NOT NULL
);

-- The IDs of processed events, for deduplication.
CREATE TABLE processed_events (
  consumer_name text NOT NULL,
  event_id uuid NOT NULL,
  -- The same for all events of a batch, so that processed_events_age stores their key once.
  processed_at timestamptz NOT NULL DEFAULT statement_timestamp(),
  -- Whether the event was discarded or replaced by a skip marker.
  skipped boolean NOT NULL DEFAULT false,
  PRIMARY KEY (consumer_name, event_id)
);
-- After a VACUUM of an empty table, all applicable indexes look equally cheap. The predicate is always true, but it
-- makes this index inapplicable to lookups by event ID.
CREATE INDEX processed_events_age ON processed_events (consumer_name, processed_at) WHERE processed_at IS NOT NULL;

-- Each consumer's position in each sequence. Keys have the form <producer ID>/<name>/<ID> and sort by byte.
-- A batch updates many rows of a page at once. The free space keeps their new versions there, without index entries.
CREATE TABLE consumer_positions (
  consumer_name text NOT NULL,
  ordering_key text COLLATE "C" NOT NULL,
  last_sequence bigint NOT NULL,
  first_sequence bigint NOT NULL DEFAULT 1,
  PRIMARY KEY (consumer_name, ordering_key)
) WITH (fillfactor = 70);

-- Events that were received but cannot be applied yet.
CREATE TABLE consumer_parked (
  consumer_name text NOT NULL,
  event_id uuid NOT NULL,
  ordering_key text COLLATE "C" NOT NULL,
  aggregate_type text NOT NULL,
  aggregate_id text NOT NULL,
  aggregate_sequence bigint NOT NULL,
  envelope jsonb NOT NULL,
  reason text NOT NULL CHECK (reason IN
    ('newer_version', 'gap', 'failing', 'unavailable', 'quarantined', 'behind_parked', 'sequence_conflict')),
  attempt_count integer NOT NULL DEFAULT 0,
  retry_at timestamptz,
  -- The same for errors that differ only in IDs.
  error_group text,
  -- When the reason or error was last written. Keeps later failures out of a bulk skip.
  changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  last_error text,
  since timestamptz NOT NULL DEFAULT clock_timestamp(),
  -- Copied from the envelope, so that a saga can find a parked reply before it times out.
  event_type text,
  reply_to text,
  PRIMARY KEY (consumer_name, event_id)
);
-- Lookups by aggregate use the same collation, so they cannot choose the primary key instead, or vice versa.
CREATE INDEX consumer_parked_order
  ON consumer_parked (consumer_name COLLATE "C", ordering_key, aggregate_sequence);
CREATE INDEX consumer_parked_replies ON consumer_parked (event_type, reply_to);
CREATE INDEX consumer_parked_due ON consumer_parked (consumer_name, retry_at) WHERE retry_at IS NOT NULL;
-- Finds the events that block an aggregate without scanning those queued behind them.
CREATE INDEX consumer_parked_heads ON consumer_parked (consumer_name, reason, since) WHERE reason <> 'behind_parked';

-- Leases that let one instance of each consumer at a time clean up the inbox.
CREATE TABLE consumer_cleanup_leases (
  task text PRIMARY KEY,
  owner text,
  lease_until timestamptz,
  next_due timestamptz NOT NULL DEFAULT clock_timestamp(),
  fence bigint NOT NULL DEFAULT 0,
  -- Cleanup has deleted only inbox rows that are older than this. NULL if it has deleted none.
  expired_before timestamptz
);

-- History of repairs to parked events.
CREATE TABLE consumer_repairs (
  repair_id uuid PRIMARY KEY,
  consumer_name text NOT NULL,
  event_id uuid NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key text,
  aggregate_sequence bigint,
  kind text NOT NULL,
  -- The envelope before a replacement, skip or accepted gap. Otherwise the saga's key or the filter of `retry_all`.
  original jsonb NOT NULL,
  actor text NOT NULL,
  reason text NOT NULL,
  repaired_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  -- Lets a rebuild repeat the repair. NULL unless the event was replaced or skipped.
  replacement jsonb
);
CREATE INDEX consumer_repairs_aggregate ON consumer_repairs (aggregate_key);
CREATE INDEX consumer_repairs_event ON consumer_repairs (consumer_name, event_id);

-- The heartbeats of consumer instances. A consumer is expected to run while it has a row.
CREATE TABLE consumer_instances (
  consumer_name text NOT NULL,
  instance_id uuid NOT NULL,
  state text NOT NULL,
  -- Why the instance is not ready.
  problem text,
  last_error text,
  lag_events bigint,
  started_at timestamptz NOT NULL,
  heartbeat_at timestamptz NOT NULL,
  -- The first heartbeat since the previous one expired.
  steady_since timestamptz,
  progress_at timestamptz,
  error_at timestamptz,
  -- When the source last found that its broker had dropped unread messages.
  loss_at timestamptz,
  -- The event types that the instance handles, one per line. `*` stands for all types.
  event_types text,
  PRIMARY KEY (consumer_name, instance_id)
);

-- Consumers that an operator has paused.
CREATE TABLE consumer_pauses (
  consumer_name text NOT NULL,
  since timestamptz NOT NULL,
  PRIMARY KEY (consumer_name)
);

-- One row per consumer. Deliveries share the lock, and a rebuild takes it exclusively.
-- IDs are text here and in consumer_rebuilds so that all databases can share the same queries.
CREATE TABLE consumer_rebuild_locks (
  consumer_name text PRIMARY KEY NOT NULL,
  -- The rebuild that holds the lock.
  locked_by text,
  -- The event types that its consumer handles, one per line.
  event_types text,
  -- The rebuild that last released the lock.
  last_rebuild text
);

-- Requested rebuilds. While a row exists, its consumer parks live events and does not retry parked ones.
CREATE TABLE consumer_rebuilds (
  consumer_name text PRIMARY KEY NOT NULL,
  replay_id text NOT NULL,
  since timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- Positions before the current rebuild. Events up to them are being applied for the second time.
CREATE TABLE consumer_former_positions (
  consumer_name text NOT NULL,
  ordering_key text COLLATE "C" NOT NULL,
  last_sequence bigint NOT NULL,
  first_sequence bigint NOT NULL DEFAULT 1,
  PRIMARY KEY (consumer_name, ordering_key)
);

-- The settings that each consumer has ever run with, which tell a verification what its positions and inbox prove.
CREATE TABLE consumer_policies (
  consumer_name text NOT NULL,
  is_ordered boolean NOT NULL,
  joins_mid_stream boolean NOT NULL,
  -- 0 if inbox rows do not expire.
  retention_ms bigint NOT NULL,
  since timestamptz NOT NULL,
  PRIMARY KEY (consumer_name, is_ordered, joins_mid_stream, retention_ms)
);

-- Whether events that are applied as history have had their live delivery.
CREATE TABLE consumer_history (
  consumer_name text NOT NULL,
  event_id uuid NOT NULL,
  -- NULL if the event has had it. Otherwise what its handlers emitted, as lines of JSON.
  withheld text,
  PRIMARY KEY (consumer_name, event_id)
);

-- The consumers that have subscribed with `StartFrom::Now`. A lost subscription resumes at `started_at`.
CREATE TABLE consumer_starts (
  consumer_name text PRIMARY KEY NOT NULL,
  started_at timestamptz NOT NULL
);

-- Journal of external calls, with one row per step of an event.
CREATE TABLE consumer_effects (
  consumer_name text NOT NULL,
  event_id uuid NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key text,
  aggregate_sequence bigint,
  step text NOT NULL,
  state text NOT NULL CHECK (state IN ('started', 'succeeded', 'failed', 'unknown')),
  -- The latest attempt and its deadline.
  call_id uuid NOT NULL,
  busy_until timestamptz NOT NULL,
  attempt_count integer NOT NULL DEFAULT 1,
  -- JSON text, or NULL if the response was not stored.
  response text,
  last_error text,
  started_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  ended_at timestamptz,
  PRIMARY KEY (consumer_name, event_id, step)
);
CREATE INDEX consumer_effects_aggregate ON consumer_effects (aggregate_key);

-- Saga instances. The row with an empty key stores the saga's start point in started_at.
CREATE TABLE consumer_sagas (
  saga_name text COLLATE "C" NOT NULL,
  saga_key text COLLATE "C" NOT NULL,
  phase text NOT NULL CHECK (phase IN
    ('pending', 'running', 'compensating', 'completed', 'compensated', 'abandoned', 'start_point')),
  step text NOT NULL,
  -- JSON text with the planned steps, state, history, requested repair and headers.
  record text NOT NULL,
  revision bigint NOT NULL,
  started_at timestamptz NOT NULL,
  deadline timestamptz,
  stuck_reason text,
  stuck_since timestamptz,
  finished_at timestamptz,
  PRIMARY KEY (saga_name, saga_key)
);
CREATE INDEX consumer_sagas_due ON consumer_sagas (deadline) WHERE deadline IS NOT NULL;
CREATE INDEX consumer_sagas_stuck ON consumer_sagas (stuck_since) WHERE stuck_since IS NOT NULL;
CREATE INDEX consumer_sagas_finished ON consumer_sagas (finished_at) WHERE finished_at IS NOT NULL;

-- ---------------------------------------------------------------------------------------------------------------------
-- Table padding
--
-- See the same section in outbox_postgres.sql.

ALTER TABLE consumer_parked SET (vacuum_truncate = false);
ALTER TABLE consumer_positions SET (vacuum_truncate = false);
ALTER TABLE consumer_former_positions SET (vacuum_truncate = false);
ALTER TABLE consumer_history SET (vacuum_truncate = false);
ALTER TABLE consumer_effects SET (vacuum_truncate = false);
ALTER TABLE consumer_sagas SET (vacuum_truncate = false);
ALTER TABLE processed_events SET (vacuum_truncate = false);
-- Unlike a savepoint, this block also rolls back if the script runs outside a transaction.
DO $$ BEGIN
INSERT INTO consumer_parked
  (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason,
   last_error)
SELECT '', gen_random_uuid(), '', '', '', n, '{}', 'gap', repeat(' ', 1850) FROM generate_series(1, 100) n;
INSERT INTO consumer_positions (consumer_name, ordering_key, last_sequence)
SELECT '', repeat(' ', 1850) || n, 0 FROM generate_series(1, 100) n;
INSERT INTO consumer_former_positions (consumer_name, ordering_key, last_sequence)
SELECT '', repeat(' ', 1850) || n, 0 FROM generate_series(1, 100) n;
INSERT INTO consumer_history (consumer_name, event_id, withheld)
SELECT '', gen_random_uuid(), repeat(' ', 1850) FROM generate_series(1, 100);
INSERT INTO consumer_effects (consumer_name, event_id, step, state, call_id, busy_until, last_error)
SELECT '', gen_random_uuid(), '', 'started', gen_random_uuid(), clock_timestamp(), repeat(' ', 1850)
FROM generate_series(1, 100);
INSERT INTO consumer_sagas (saga_name, saga_key, phase, step, record, revision, started_at)
SELECT '', n, 'running', '', repeat(' ', 1850), 0, clock_timestamp() FROM generate_series(1, 100) n;
INSERT INTO processed_events (consumer_name, event_id)
SELECT repeat(' ', 1850), gen_random_uuid() FROM generate_series(1, 100);
RAISE EXCEPTION 'roll back the padding';
EXCEPTION WHEN raise_exception THEN NULL;
END $$;
