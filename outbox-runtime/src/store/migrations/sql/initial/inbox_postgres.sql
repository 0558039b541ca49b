-- Revision 1 of the inbox schema for PostgreSQL.

-- A single row, inserted when the rest of the migration has succeeded.
CREATE TABLE outbox_consumer_meta (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  inbox_id text NOT NULL,
  is_copy boolean NOT NULL DEFAULT false,
  revision integer NOT NULL,
  -- The oldest revision whose builds can use these tables.
  compatible_revision integer NOT NULL
);

-- The IDs of processed events, for deduplication.
CREATE TABLE outbox_consumer_processed (
  consumer_name text COLLATE "C" NOT NULL,
  event_id uuid NOT NULL,
  -- The same for all events of a batch, so that outbox_consumer_processed_age stores their key once.
  processed_at timestamptz NOT NULL DEFAULT statement_timestamp(),
  -- Whether the event was discarded or replaced by a skip marker.
  skipped boolean NOT NULL DEFAULT false,
  -- Whether the event was passed without an attempt, because its schedule had a newer occurrence.
  superseded boolean NOT NULL DEFAULT false,
  -- The type of an event that had no handler or that an operator skipped, until it is applied or dismissed.
  unhandled_type text,
  PRIMARY KEY (consumer_name, event_id)
);
-- After a VACUUM of an empty table, all applicable indexes look equally cheap. The predicate is always true, but it
-- makes this index inapplicable to lookups by event ID.
CREATE INDEX outbox_consumer_processed_age ON outbox_consumer_processed (consumer_name, processed_at)
  WHERE processed_at IS NOT NULL;
CREATE INDEX outbox_consumer_processed_unhandled ON outbox_consumer_processed (consumer_name, unhandled_type)
  WHERE unhandled_type IS NOT NULL;

-- Each consumer's position in each sequence. Keys have the form <producer ID>/<name>/<ID> and sort by byte.
-- A batch updates many rows of a page at once. The free space keeps their new versions there, without index entries.
CREATE TABLE outbox_consumer_positions (
  consumer_name text COLLATE "C" NOT NULL,
  ordering_key text COLLATE "C" NOT NULL,
  last_sequence bigint NOT NULL,
  -- The first number that the consumer owes, once it has decided where to join the sequence.
  first_sequence bigint,
  -- The latest occurred_at of the events that advanced the position, as Unix time. A reused number has a later one.
  latest_event_micros bigint NOT NULL DEFAULT 0,
  -- When an occurrence with Missed::Last first failed, unless one has succeeded since.
  failing_since timestamptz,
  PRIMARY KEY (consumer_name, ordering_key)
) WITH (fillfactor = 70);

-- Events that were received but cannot be applied yet.
CREATE TABLE outbox_consumer_parked (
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
  -- Whether the event is applied regardless of its aggregate's position.
  late boolean NOT NULL DEFAULT false,
  -- Copied from the envelope, so that a saga can find a parked reply before it times out.
  event_type text,
  reply_to text,
  -- Copied from the envelope: whether the event is an occurrence of a recurring event with Missed::Last.
  supersedable boolean NOT NULL DEFAULT false,
  -- A hash of the release that needs an upgrade for the event. The event is due for every other release.
  declined_by bigint,
  PRIMARY KEY (consumer_name, event_id)
);
-- Lookups by aggregate use the same collation, so they cannot choose the primary key instead, or vice versa.
CREATE INDEX outbox_consumer_parked_order
  ON outbox_consumer_parked (consumer_name COLLATE "C", ordering_key, aggregate_sequence);
CREATE INDEX outbox_consumer_parked_replies ON outbox_consumer_parked (event_type, reply_to);
CREATE INDEX outbox_consumer_parked_due ON outbox_consumer_parked (consumer_name, retry_at) WHERE retry_at IS NOT NULL;
CREATE INDEX outbox_consumer_parked_declined ON outbox_consumer_parked (consumer_name, declined_by)
  WHERE declined_by IS NOT NULL;
-- Finds the events that block an aggregate without scanning those queued behind them.
CREATE INDEX outbox_consumer_parked_heads ON outbox_consumer_parked (consumer_name, reason, since)
  WHERE reason <> 'behind_parked';

-- One row per consumer or projection. Deliveries never lock it.
CREATE TABLE outbox_consumer_registry (
  consumer_name text PRIMARY KEY NOT NULL,
  -- The latest name of a renamed consumer.
  alias text,
  -- JSON text with the kind, start, handled event types and catch-up progress.
  record text NOT NULL,
  paused_at timestamptz,
  -- A projection has applied every event that was committed before this time.
  applied_until timestamptz,
  -- The instance that reads the logs, or runs an index or a serial projection. Its heartbeat keeps this lease.
  reader_id uuid,
  -- The latest version of an index's writes.
  index_version bigint NOT NULL DEFAULT 0,
  -- The lease and schedule of the inbox cleanup.
  owner text,
  lease_until timestamptz,
  next_due timestamptz NOT NULL DEFAULT clock_timestamp(),
  fence bigint NOT NULL DEFAULT 0,
  -- Cleanup has deleted only inbox rows that are older than this. NULL if it has deleted none.
  expired_before timestamptz
);

-- One row per projection. A reset or takeover increments the generation, which every delivery checks.
CREATE TABLE outbox_consumer_generations (
  consumer_name text PRIMARY KEY NOT NULL,
  generation bigint NOT NULL
);

-- The projection that writes each declared table.
CREATE TABLE outbox_consumer_tables (
  table_name text PRIMARY KEY NOT NULL,
  consumer_name text NOT NULL,
  -- On PostgreSQL, shows that the table was dropped and created again.
  table_id regclass
);

-- The documents that an index has to send.
CREATE TABLE outbox_consumer_documents (
  consumer_name text COLLATE "C" NOT NULL,
  -- A hash of the document's ID, which is JSON text.
  document_key uuid NOT NULL,
  document_id text NOT NULL,
  -- A random number that changes with each event of the document.
  mark bigint NOT NULL,
  -- The time of the oldest unsent change. NULL if there is none, or if the index has rejected the document.
  stale_since timestamptz,
  due_at timestamptz NOT NULL,
  -- Whether it has failed since its last event.
  is_retry boolean NOT NULL DEFAULT false,
  attempt_count integer NOT NULL DEFAULT 0,
  last_error text,
  -- An erasure sends the document twice. The first call sets the time of the second.
  is_erased boolean NOT NULL DEFAULT false,
  repeat_at timestamptz,
  PRIMARY KEY (consumer_name, document_key)
);
-- The predicate is always true, but it makes this index inapplicable to lookups by key.
CREATE INDEX outbox_consumer_documents_due ON outbox_consumer_documents (consumer_name, is_retry, due_at)
  WHERE due_at IS NOT NULL;
CREATE INDEX outbox_consumer_documents_stale ON outbox_consumer_documents (consumer_name, stale_since)
  WHERE stale_since IS NOT NULL;

-- History of repairs to parked events.
CREATE TABLE outbox_consumer_repairs (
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
  -- The envelope after the repair. NULL unless the event was replaced or skipped.
  replacement jsonb
);
CREATE INDEX outbox_consumer_repairs_aggregate ON outbox_consumer_repairs (aggregate_key);
CREATE INDEX outbox_consumer_repairs_event ON outbox_consumer_repairs (consumer_name, event_id);

-- The heartbeats of consumer instances. A consumer is expected to run while it has a row.
CREATE TABLE outbox_consumer_instances (
  consumer_name text NOT NULL,
  instance_id uuid NOT NULL,
  state text NOT NULL,
  -- Why the instance is not ready.
  problem text,
  -- The version of a projection, and why that version cannot rebuild it.
  version bigint NOT NULL DEFAULT 1,
  refusal text,
  last_error text,
  lag_events bigint,
  started_at timestamptz NOT NULL,
  heartbeat_at timestamptz NOT NULL,
  -- Other instances take over after this time.
  expires_at timestamptz,
  -- Set while it runs alone and writes no heartbeats. It counts as beating at every moment until this time.
  quiet_until timestamptz,
  -- Whether it is stopping or stalled, and therefore gives up its lease.
  is_withdrawn boolean NOT NULL DEFAULT false,
  reads_feed boolean NOT NULL DEFAULT false,
  progress_at timestamptz,
  error_at timestamptz,
  -- When the source last found that its broker had dropped unread messages.
  loss_at timestamptz,
  -- The group has acknowledged every message that its broker had at this time.
  drained_at timestamptz,
  -- The event that is running alone in the process, or was when the process crashed.
  isolated_event uuid,
  -- After a crash of another instance, the IDs of the older events that are running, separated by spaces.
  running_events text,
  instance_label text,
  PRIMARY KEY (consumer_name, instance_id)
);

-- The erasures that each consumer has received. A row stays, so that it applies to an original that arrives later.
CREATE TABLE outbox_consumer_erasures (
  consumer_name text NOT NULL,
  -- The event `outbox.erased`.
  event_id uuid NOT NULL,
  aggregate_key text NOT NULL,
  aggregate_sequence bigint NOT NULL,
  envelope jsonb NOT NULL,
  received_at timestamptz NOT NULL,
  -- When the erasure next clears late writes. NULL once it has finished.
  next_pass_at timestamptz,
  PRIMARY KEY (consumer_name, event_id)
);
CREATE INDEX outbox_consumer_erasures_aggregate ON outbox_consumer_erasures (aggregate_key);
CREATE INDEX outbox_consumer_erasures_next_pass ON outbox_consumer_erasures (consumer_name, next_pass_at)
  WHERE next_pass_at IS NOT NULL;

-- The events of erased aggregates that a consumer has not fully applied.
CREATE TABLE outbox_consumer_omissions (
  consumer_name text NOT NULL,
  event_id uuid NOT NULL,
  -- Whether the handlers ran, and only effects or the start of a saga were omitted.
  only_effects boolean NOT NULL,
  -- A UUIDv7, which orders the omissions.
  omission_id uuid NOT NULL,
  aggregate_key text NOT NULL,
  aggregate_sequence bigint NOT NULL,
  event_type text NOT NULL,
  -- Whether an earlier external call has an unknown outcome.
  in_doubt boolean NOT NULL,
  PRIMARY KEY (consumer_name, event_id, only_effects)
);
CREATE INDEX outbox_consumer_omissions_aggregate ON outbox_consumer_omissions (aggregate_key);

-- The latest failed attempts of each event.
CREATE TABLE outbox_consumer_attempts (
  consumer_name text NOT NULL,
  event_id uuid NOT NULL,
  -- Once all slots of an event are used, an attempt overwrites the oldest one.
  slot integer NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key text NOT NULL,
  aggregate_sequence bigint NOT NULL,
  event_type text NOT NULL,
  attempt_number integer NOT NULL,
  error text NOT NULL,
  instance_id uuid NOT NULL,
  instance_label text,
  failed_at timestamptz NOT NULL,
  expires_at timestamptz NOT NULL,
  PRIMARY KEY (consumer_name, event_id, slot)
);
CREATE INDEX outbox_consumer_attempts_aggregate ON outbox_consumer_attempts (aggregate_key);
-- The predicate is always true, but it makes this index inapplicable to other lookups.
CREATE INDEX outbox_consumer_attempts_expiry ON outbox_consumer_attempts (consumer_name, expires_at)
  WHERE expires_at IS NOT NULL;

-- Journal of external calls, with one row per step of an event.
CREATE TABLE outbox_consumer_effects (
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
  -- The instance that makes the call.
  instance_id uuid,
  attempt_count integer NOT NULL DEFAULT 1,
  -- JSON text, or NULL if the response was not stored.
  response text,
  last_error text,
  started_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  ended_at timestamptz,
  PRIMARY KEY (consumer_name, event_id, step)
);
CREATE INDEX outbox_consumer_effects_aggregate ON outbox_consumer_effects (aggregate_key);

-- One row per saga. A starting consumer locks it to compare and update the definition.
CREATE TABLE outbox_consumer_saga_definitions (
  saga_name text COLLATE "C" PRIMARY KEY NOT NULL,
  -- JSON text with the consumers, start types, steps, outside event types and shortest retention.
  record text NOT NULL
);

-- Saga instances.
CREATE TABLE outbox_consumer_sagas (
  saga_name text COLLATE "C" NOT NULL,
  saga_key text COLLATE "C" NOT NULL,
  phase text NOT NULL CHECK (phase IN ('running', 'compensating', 'completed', 'compensated', 'abandoned')),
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
CREATE INDEX outbox_consumer_sagas_due ON outbox_consumer_sagas (deadline) WHERE deadline IS NOT NULL;
CREATE INDEX outbox_consumer_sagas_stuck ON outbox_consumer_sagas (stuck_since) WHERE stuck_since IS NOT NULL;
CREATE INDEX outbox_consumer_sagas_finished ON outbox_consumer_sagas (finished_at) WHERE finished_at IS NOT NULL;

-- The keys of sagas that wait for outside events. A row can be locked before the key's instance exists.
CREATE TABLE outbox_consumer_saga_keys (
  saga_name text COLLATE "C" NOT NULL,
  saga_key text COLLATE "C" NOT NULL,
  has_started boolean NOT NULL DEFAULT false,
  PRIMARY KEY (saga_name, saga_key)
);

-- Outside events that arrived before their step.
CREATE TABLE outbox_consumer_saga_buffer (
  saga_name text COLLATE "C" NOT NULL,
  saga_key text COLLATE "C" NOT NULL,
  event_id uuid NOT NULL,
  -- Orders the events of a key.
  arrival bigint NOT NULL,
  event_type text NOT NULL,
  -- The receiver, and the event's aggregate and number, by which an erasure finds the row.
  consumer_name text NOT NULL,
  aggregate_key text NOT NULL,
  aggregate_sequence bigint NOT NULL,
  -- When the event becomes unused, unless an instance may still use it.
  deadline timestamptz NOT NULL,
  -- Set if the deadline could not be processed.
  retry_at timestamptz,
  last_error text,
  envelope jsonb NOT NULL,
  PRIMARY KEY (saga_name, saga_key, event_id)
);
CREATE INDEX outbox_consumer_saga_buffer_due ON outbox_consumer_saga_buffer (deadline);
CREATE INDEX outbox_consumer_saga_buffer_aggregate ON outbox_consumer_saga_buffer (aggregate_key);

-- ---------------------------------------------------------------------------------------------------------------------
-- Table padding
--
-- See the same section in outbox_postgres.sql.

ALTER TABLE outbox_consumer_parked SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_positions SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_erasures SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_attempts SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_documents SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_effects SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_sagas SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_saga_keys SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_saga_buffer SET (vacuum_truncate = false);
ALTER TABLE outbox_consumer_processed SET (vacuum_truncate = false);
-- Unlike a savepoint, this block also rolls back if the script runs outside a transaction.
DO $$ BEGIN
INSERT INTO outbox_consumer_parked
  (consumer_name, event_id, ordering_key, aggregate_type, aggregate_id, aggregate_sequence, envelope, reason,
   last_error)
SELECT '', gen_random_uuid(), '', '', '', n, '{}', 'gap', repeat(' ', 1850) FROM generate_series(1, 100) n;
INSERT INTO outbox_consumer_positions (consumer_name, ordering_key, last_sequence)
SELECT '', repeat(' ', 1850) || n, 0 FROM generate_series(1, 100) n;
INSERT INTO outbox_consumer_erasures (consumer_name, event_id, aggregate_key, aggregate_sequence, envelope, received_at)
SELECT '', gen_random_uuid(), '', 0, to_jsonb(repeat(' ', 1850)), clock_timestamp() FROM generate_series(1, 100);
INSERT INTO outbox_consumer_attempts
  (consumer_name, event_id, slot, aggregate_key, aggregate_sequence, event_type, attempt_number, error, instance_id,
   failed_at, expires_at)
SELECT '', gen_random_uuid(), 0, '', 0, '', 0, repeat(' ', 1850), gen_random_uuid(), now(), now()
FROM generate_series(1, 100);
INSERT INTO outbox_consumer_documents (consumer_name, document_key, document_id, mark, due_at)
SELECT '', gen_random_uuid(), repeat(' ', 1850), 0, clock_timestamp() FROM generate_series(1, 100);
INSERT INTO outbox_consumer_effects (consumer_name, event_id, step, state, call_id, busy_until, last_error)
SELECT '', gen_random_uuid(), '', 'started', gen_random_uuid(), clock_timestamp(), repeat(' ', 1850)
FROM generate_series(1, 100);
INSERT INTO outbox_consumer_sagas (saga_name, saga_key, phase, step, record, revision, started_at)
SELECT '', n, 'running', '', repeat(' ', 1850), 0, clock_timestamp() FROM generate_series(1, 100) n;
INSERT INTO outbox_consumer_saga_keys (saga_name, saga_key) SELECT repeat(' ', 1850), n FROM generate_series(1, 100) n;
INSERT INTO outbox_consumer_saga_buffer
  (saga_name, saga_key, event_id, arrival, event_type, consumer_name, aggregate_key, aggregate_sequence, deadline,
   last_error, envelope)
SELECT '', '', gen_random_uuid(), 0, '', '', '', 0, clock_timestamp(), repeat(' ', 1850), '{}'
FROM generate_series(1, 100);
INSERT INTO outbox_consumer_processed (consumer_name, event_id)
SELECT repeat(' ', 1850), gen_random_uuid() FROM generate_series(1, 100);
RAISE EXCEPTION 'roll back the padding';
EXCEPTION WHEN raise_exception THEN NULL;
END $$;
