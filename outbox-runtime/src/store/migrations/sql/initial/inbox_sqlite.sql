-- Revision 1 of the inbox schema for SQLite.
--
-- Timestamps are microseconds since the Unix epoch. UUIDs (lowercase) and JSON are stored as text.

-- A single row, inserted when the rest of the migration has succeeded.
CREATE TABLE outbox_consumer_meta (
  only_row INTEGER PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  inbox_id TEXT NOT NULL,
  is_copy INTEGER NOT NULL DEFAULT 0,
  revision INTEGER NOT NULL,
  -- The oldest revision whose builds can use these tables.
  compatible_revision INTEGER NOT NULL
);

-- The IDs of processed events, for deduplication.
CREATE TABLE outbox_consumer_processed (
  consumer_name TEXT NOT NULL,
  event_id TEXT NOT NULL,
  processed_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  -- Whether the event was discarded or replaced by a skip marker.
  skipped INTEGER NOT NULL DEFAULT 0,
  -- Whether the event was passed without an attempt, because its schedule had a newer occurrence.
  superseded INTEGER NOT NULL DEFAULT 0,
  -- The type of an event that had no handler or that an operator skipped, until it is applied or dismissed.
  unhandled_type TEXT,
  PRIMARY KEY (consumer_name, event_id)
);
CREATE INDEX outbox_consumer_processed_age ON outbox_consumer_processed (consumer_name, processed_at);
CREATE INDEX outbox_consumer_processed_unhandled ON outbox_consumer_processed (consumer_name, unhandled_type)
  WHERE unhandled_type IS NOT NULL;

-- Each consumer's position in each sequence. Keys have the form <producer ID>/<name>/<ID> and sort by byte.
CREATE TABLE outbox_consumer_positions (
  consumer_name TEXT NOT NULL,
  ordering_key TEXT NOT NULL,
  last_sequence INTEGER NOT NULL,
  -- The first number that the consumer owes, once it has decided where to join the sequence.
  first_sequence INTEGER,
  -- The latest occurred_at of the events that advanced the position, as Unix time. A reused number has a later one.
  latest_event_micros INTEGER NOT NULL DEFAULT 0,
  -- When an occurrence with Missed::Last first failed, unless one has succeeded since.
  failing_since INTEGER,
  PRIMARY KEY (consumer_name, ordering_key)
);

-- Events that were received but cannot be applied yet.
CREATE TABLE outbox_consumer_parked (
  consumer_name TEXT NOT NULL,
  event_id TEXT NOT NULL,
  ordering_key TEXT NOT NULL,
  aggregate_type TEXT NOT NULL,
  aggregate_id TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL,
  reason TEXT NOT NULL CHECK (reason IN
    ('newer_version', 'gap', 'failing', 'unavailable', 'quarantined', 'behind_parked', 'sequence_conflict')),
  attempt_count INTEGER NOT NULL DEFAULT 0,
  retry_at INTEGER,
  -- The same for errors that differ only in IDs.
  error_group TEXT,
  -- When the reason or error was last written. Keeps later failures out of a bulk skip.
  changed_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  last_error TEXT,
  since INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  -- Whether the event is applied regardless of its aggregate's position.
  late INTEGER NOT NULL DEFAULT 0,
  -- Copied from the envelope, so that a saga can find a parked reply before it times out.
  event_type TEXT,
  reply_to TEXT,
  -- Copied from the envelope: whether the event is an occurrence of a recurring event with Missed::Last.
  supersedable INTEGER NOT NULL DEFAULT 0,
  -- A hash of the release that needs an upgrade for the event. The event is due for every other release.
  declined_by INTEGER,
  -- Comes last, because SQLite reads through a large value to reach the columns after it.
  envelope TEXT NOT NULL,
  PRIMARY KEY (consumer_name, event_id)
);
CREATE INDEX outbox_consumer_parked_order
  ON outbox_consumer_parked (consumer_name, ordering_key, aggregate_sequence);
CREATE INDEX outbox_consumer_parked_replies ON outbox_consumer_parked (event_type, reply_to);
CREATE INDEX outbox_consumer_parked_due ON outbox_consumer_parked (consumer_name, retry_at) WHERE retry_at IS NOT NULL;
CREATE INDEX outbox_consumer_parked_declined ON outbox_consumer_parked (consumer_name, declined_by)
  WHERE declined_by IS NOT NULL;
-- Finds the events that block an aggregate without scanning those queued behind them.
CREATE INDEX outbox_consumer_parked_heads ON outbox_consumer_parked (consumer_name, reason, since)
  WHERE reason <> 'behind_parked';

-- One row per consumer or projection. Deliveries never lock it.
CREATE TABLE outbox_consumer_registry (
  consumer_name TEXT PRIMARY KEY NOT NULL,
  -- The latest name of a renamed consumer.
  alias TEXT,
  -- JSON text with the kind, start, handled event types and catch-up progress.
  record TEXT NOT NULL,
  paused_at INTEGER,
  -- A projection has applied every event that was committed before this time.
  applied_until INTEGER,
  -- The instance that reads the logs, or runs an index or a serial projection. Its heartbeat keeps this lease.
  reader_id TEXT,
  -- The latest version of an index's writes.
  index_version INTEGER NOT NULL DEFAULT 0,
  -- The lease and schedule of the inbox cleanup.
  owner TEXT,
  lease_until INTEGER,
  next_due INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  fence INTEGER NOT NULL DEFAULT 0,
  -- Cleanup has deleted only inbox rows that are older than this. NULL if it has deleted none.
  expired_before INTEGER
);

-- One row per projection. A reset or takeover increments the generation, which every delivery checks.
CREATE TABLE outbox_consumer_generations (
  consumer_name TEXT PRIMARY KEY NOT NULL,
  generation INTEGER NOT NULL
);

-- The projection that writes each declared table.
CREATE TABLE outbox_consumer_tables (
  table_name TEXT PRIMARY KEY NOT NULL,
  consumer_name TEXT NOT NULL,
  -- On PostgreSQL, shows that the table was dropped and created again.
  table_id INTEGER
);

-- The documents that an index has to send.
CREATE TABLE outbox_consumer_documents (
  consumer_name TEXT NOT NULL,
  -- A hash of the document's ID, which is JSON text.
  document_key TEXT NOT NULL,
  document_id TEXT NOT NULL,
  -- A random number that changes with each event of the document.
  mark INTEGER NOT NULL,
  -- The time of the oldest unsent change. NULL if there is none, or if the index has rejected the document.
  stale_since INTEGER,
  due_at INTEGER NOT NULL,
  -- Whether it has failed since its last event.
  is_retry INTEGER NOT NULL DEFAULT 0,
  attempt_count INTEGER NOT NULL DEFAULT 0,
  last_error TEXT,
  -- An erasure sends the document twice. The first call sets the time of the second.
  is_erased INTEGER NOT NULL DEFAULT 0,
  repeat_at INTEGER,
  PRIMARY KEY (consumer_name, document_key)
);
-- The predicate is always true, but it makes this index inapplicable to lookups by key.
CREATE INDEX outbox_consumer_documents_due ON outbox_consumer_documents (consumer_name, is_retry, due_at)
  WHERE due_at IS NOT NULL;
CREATE INDEX outbox_consumer_documents_stale ON outbox_consumer_documents (consumer_name, stale_since)
  WHERE stale_since IS NOT NULL;

-- History of repairs to parked events.
CREATE TABLE outbox_consumer_repairs (
  repair_id TEXT PRIMARY KEY,
  consumer_name TEXT NOT NULL,
  event_id TEXT NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key TEXT,
  aggregate_sequence INTEGER,
  kind TEXT NOT NULL,
  -- The envelope before a replacement, skip or accepted gap. Otherwise the saga's key or the filter of `retry_all`.
  original TEXT NOT NULL,
  actor TEXT NOT NULL,
  reason TEXT NOT NULL,
  repaired_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  -- The envelope after the repair. NULL unless the event was replaced or skipped.
  replacement TEXT
);
CREATE INDEX outbox_consumer_repairs_aggregate ON outbox_consumer_repairs (aggregate_key);
CREATE INDEX outbox_consumer_repairs_event ON outbox_consumer_repairs (consumer_name, event_id);

-- The heartbeats of consumer instances. A consumer is expected to run while it has a row.
CREATE TABLE outbox_consumer_instances (
  consumer_name TEXT NOT NULL,
  instance_id TEXT NOT NULL,
  state TEXT NOT NULL,
  -- Why the instance is not ready.
  problem TEXT,
  -- The version of a projection, and why that version cannot rebuild it.
  version INTEGER NOT NULL DEFAULT 1,
  refusal TEXT,
  last_error TEXT,
  lag_events INTEGER,
  started_at INTEGER NOT NULL,
  heartbeat_at INTEGER NOT NULL,
  -- Other instances take over after this time.
  expires_at INTEGER,
  -- Set while it runs alone and writes no heartbeats. It counts as beating at every moment until this time.
  quiet_until INTEGER,
  -- Whether it is stopping or stalled, and therefore gives up its lease.
  is_withdrawn INTEGER NOT NULL DEFAULT 0,
  reads_feed INTEGER NOT NULL DEFAULT 0,
  progress_at INTEGER,
  error_at INTEGER,
  -- When the source last found that its broker had dropped unread messages.
  loss_at INTEGER,
  -- The group has acknowledged every message that its broker had at this time.
  drained_at INTEGER,
  -- The event that is running alone in the process, or was when the process crashed.
  isolated_event TEXT,
  -- After a crash of another instance, the IDs of the older events that are running, separated by spaces.
  running_events TEXT,
  instance_label TEXT,
  PRIMARY KEY (consumer_name, instance_id)
);

-- The erasures that each consumer has received. A row stays, so that it applies to an original that arrives later.
CREATE TABLE outbox_consumer_erasures (
  consumer_name TEXT NOT NULL,
  -- The event `outbox.erased`.
  event_id TEXT NOT NULL,
  aggregate_key TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL,
  envelope TEXT NOT NULL,
  received_at INTEGER NOT NULL,
  -- When the erasure next clears late writes. NULL once it has finished.
  next_pass_at INTEGER,
  PRIMARY KEY (consumer_name, event_id)
);
CREATE INDEX outbox_consumer_erasures_aggregate ON outbox_consumer_erasures (aggregate_key);
CREATE INDEX outbox_consumer_erasures_next_pass ON outbox_consumer_erasures (consumer_name, next_pass_at)
  WHERE next_pass_at IS NOT NULL;

-- The events of erased aggregates that a consumer has not fully applied.
CREATE TABLE outbox_consumer_omissions (
  consumer_name TEXT NOT NULL,
  event_id TEXT NOT NULL,
  -- Whether the handlers ran, and only effects or the start of a saga were omitted.
  only_effects INTEGER NOT NULL,
  -- A UUIDv7, which orders the omissions.
  omission_id TEXT NOT NULL,
  aggregate_key TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL,
  event_type TEXT NOT NULL,
  -- Whether an earlier external call has an unknown outcome.
  in_doubt INTEGER NOT NULL,
  PRIMARY KEY (consumer_name, event_id, only_effects)
);
CREATE INDEX outbox_consumer_omissions_aggregate ON outbox_consumer_omissions (aggregate_key);

-- The latest failed attempts of each event.
CREATE TABLE outbox_consumer_attempts (
  consumer_name TEXT NOT NULL,
  event_id TEXT NOT NULL,
  -- Once all slots of an event are used, an attempt overwrites the oldest one.
  slot INTEGER NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL,
  event_type TEXT NOT NULL,
  attempt_number INTEGER NOT NULL,
  error TEXT NOT NULL,
  instance_id TEXT NOT NULL,
  instance_label TEXT,
  failed_at INTEGER NOT NULL,
  expires_at INTEGER NOT NULL,
  PRIMARY KEY (consumer_name, event_id, slot)
);
-- The second column makes the planner prefer this index to the next one.
CREATE INDEX outbox_consumer_attempts_aggregate ON outbox_consumer_attempts (aggregate_key, consumer_name);
CREATE INDEX outbox_consumer_attempts_expiry ON outbox_consumer_attempts (consumer_name, expires_at);

-- Journal of external calls, with one row per step of an event.
CREATE TABLE outbox_consumer_effects (
  consumer_name TEXT NOT NULL,
  event_id TEXT NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key TEXT,
  aggregate_sequence INTEGER,
  step TEXT NOT NULL,
  state TEXT NOT NULL CHECK (state IN ('started', 'succeeded', 'failed', 'unknown')),
  -- The latest attempt and its deadline.
  call_id TEXT NOT NULL,
  busy_until INTEGER NOT NULL,
  -- The instance that makes the call.
  instance_id TEXT,
  attempt_count INTEGER NOT NULL DEFAULT 1,
  -- JSON text, or NULL if the response was not stored.
  response TEXT,
  last_error TEXT,
  started_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  ended_at INTEGER,
  PRIMARY KEY (consumer_name, event_id, step)
);
CREATE INDEX outbox_consumer_effects_aggregate ON outbox_consumer_effects (aggregate_key);

-- One row per saga. A starting consumer locks it to compare and update the definition.
CREATE TABLE outbox_consumer_saga_definitions (
  saga_name TEXT PRIMARY KEY NOT NULL,
  -- JSON text with the consumers, start types, steps, outside event types and shortest retention.
  record TEXT NOT NULL
);

-- Saga instances.
CREATE TABLE outbox_consumer_sagas (
  saga_name TEXT NOT NULL,
  saga_key TEXT NOT NULL,
  phase TEXT NOT NULL CHECK (phase IN ('running', 'compensating', 'completed', 'compensated', 'abandoned')),
  step TEXT NOT NULL,
  -- JSON text with the planned steps, state, history, requested repair and headers.
  record TEXT NOT NULL,
  revision INTEGER NOT NULL,
  started_at INTEGER NOT NULL,
  deadline INTEGER,
  stuck_reason TEXT,
  stuck_since INTEGER,
  finished_at INTEGER,
  PRIMARY KEY (saga_name, saga_key)
);
CREATE INDEX outbox_consumer_sagas_due ON outbox_consumer_sagas (deadline) WHERE deadline IS NOT NULL;
CREATE INDEX outbox_consumer_sagas_stuck ON outbox_consumer_sagas (stuck_since) WHERE stuck_since IS NOT NULL;
CREATE INDEX outbox_consumer_sagas_finished ON outbox_consumer_sagas (finished_at) WHERE finished_at IS NOT NULL;

-- The keys of sagas that wait for outside events. A row can be locked before the key's instance exists.
CREATE TABLE outbox_consumer_saga_keys (
  saga_name TEXT NOT NULL,
  saga_key TEXT NOT NULL,
  has_started INTEGER NOT NULL DEFAULT 0,
  PRIMARY KEY (saga_name, saga_key)
);

-- Outside events that arrived before their step.
CREATE TABLE outbox_consumer_saga_buffer (
  saga_name TEXT NOT NULL,
  saga_key TEXT NOT NULL,
  event_id TEXT NOT NULL,
  -- Orders the events of a key.
  arrival INTEGER NOT NULL,
  event_type TEXT NOT NULL,
  -- The receiver, and the event's aggregate and number, by which an erasure finds the row.
  consumer_name TEXT NOT NULL,
  aggregate_key TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL,
  -- When the event becomes unused, unless an instance may still use it.
  deadline INTEGER NOT NULL,
  -- Set if the deadline could not be processed.
  retry_at INTEGER,
  last_error TEXT,
  envelope TEXT NOT NULL,
  PRIMARY KEY (saga_name, saga_key, event_id)
);
CREATE INDEX outbox_consumer_saga_buffer_due ON outbox_consumer_saga_buffer (deadline);
CREATE INDEX outbox_consumer_saga_buffer_aggregate ON outbox_consumer_saga_buffer (aggregate_key);
