-- Revision 1 of the outbox schema for SQLite.
--
-- Timestamps are microseconds since the Unix epoch. UUIDs (lowercase) and JSON are stored as text.

-- A single row, inserted when the rest of the migration has succeeded.
CREATE TABLE outbox_meta (
  only_row INTEGER PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  lanes INTEGER NOT NULL CHECK (lanes BETWEEN 1 AND 1024),
  -- The producer ID of new sequences.
  producer_id TEXT NOT NULL,
  is_copy INTEGER NOT NULL DEFAULT 0,
  revision INTEGER NOT NULL,
  -- The oldest revision whose builds can use these tables.
  compatible_revision INTEGER NOT NULL
);

-- The event log. Only an erasure updates its rows.
CREATE TABLE outbox_events (
  event_id TEXT PRIMARY KEY NOT NULL,
  aggregate_type TEXT NOT NULL,
  aggregate_id TEXT NOT NULL,
  -- The ordering key: the sequence in which the event was numbered.
  producer_id TEXT NOT NULL,
  sequence_name TEXT NOT NULL,
  sequence_id TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL CHECK (aggregate_sequence > 0),
  event_type TEXT NOT NULL,
  schema_version INTEGER NOT NULL CHECK (schema_version > 0),
  occurred_at INTEGER NOT NULL,
  recorded_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  -- Lets readers limit their memory use without reading the payload.
  size_bytes INTEGER GENERATED ALWAYS AS (length(CAST(payload AS BLOB)) + length(CAST(headers AS BLOB))) STORED,
  -- These come last, because reading a column walks through the pages of all earlier ones.
  headers TEXT NOT NULL DEFAULT '{}',
  payload TEXT NOT NULL,
  UNIQUE (sequence_name, sequence_id, aggregate_sequence)
);
CREATE INDEX outbox_events_recorded ON outbox_events (recorded_at);

-- The queue of unpublished events.
CREATE TABLE outbox_pending (
  lane INTEGER NOT NULL,
  position INTEGER PRIMARY KEY AUTOINCREMENT,
  event_id TEXT NOT NULL UNIQUE,
  held INTEGER NOT NULL DEFAULT 0,
  -- Whether the feed has the event, so that it only awaits the relay.
  in_feed INTEGER NOT NULL DEFAULT 0
);
CREATE INDEX outbox_pending_reading ON outbox_pending (lane, position) WHERE NOT held;
-- Rows in the feed precede all others, so this index finds both kinds at no cost to a save.
CREATE INDEX outbox_pending_in_feed ON outbox_pending (position) WHERE in_feed = 1;

-- The last number assigned in each sequence.
CREATE TABLE outbox_sequences (
  sequence_name TEXT NOT NULL,
  sequence_id TEXT NOT NULL,
  last_sequence INTEGER NOT NULL,
  -- Never changes, so a copy of this row continues the sequence in another outbox.
  producer_id TEXT NOT NULL,
  -- The last number at the time of a move to another outbox, which assigns all later ones.
  moved_after INTEGER,
  PRIMARY KEY (sequence_name, sequence_id),
  CONSTRAINT outbox_sequences_moved CHECK (last_sequence <= moved_after)
);

-- Events that are appended when they are due. Each timer's sequence has a row in outbox_sequences.
CREATE TABLE outbox_timers (
  -- The aggregate's original name. In a shared sequence, its name when the timer was scheduled.
  owner TEXT NOT NULL,
  -- The aggregate's ID, with the prefix of its tenant.
  aggregate_key TEXT NOT NULL,
  name TEXT NOT NULL,
  -- Changes whenever the timer is scheduled again.
  timer_id TEXT NOT NULL,
  due_at INTEGER NOT NULL,
  -- The time of the next attempt. Later than due_at only after a failure.
  fire_at INTEGER NOT NULL,
  -- Only for a recurring event: the time for which its schedule returned due_at. Such a row has an empty owner, its
  -- sequence's name as aggregate_key, and no payload.
  recurs_after INTEGER,
  -- Whether a changed schedule has postponed this occurrence, which can happen only once.
  postponed INTEGER NOT NULL DEFAULT 0,
  sequence_name TEXT NOT NULL,
  sequence_id TEXT NOT NULL,
  aggregate_type TEXT NOT NULL,
  aggregate_id TEXT NOT NULL,
  event_type TEXT NOT NULL,
  schema_version INTEGER NOT NULL,
  size_bytes INTEGER GENERATED ALWAYS AS (length(CAST(payload AS BLOB)) + length(CAST(headers AS BLOB))) STORED,
  last_error TEXT,
  headers TEXT NOT NULL,
  payload TEXT NOT NULL,
  PRIMARY KEY (owner, aggregate_key, name)
);
CREATE INDEX outbox_timers_id ON outbox_timers (timer_id);
CREATE INDEX outbox_timers_due ON outbox_timers (fire_at, timer_id);

-- The original name of each declared aggregate type.
CREATE TABLE outbox_aggregates (
  aggregate_type TEXT NOT NULL PRIMARY KEY,
  sequence_name TEXT NOT NULL,
  requires_tenant INTEGER NOT NULL DEFAULT 0
);

-- The event types that are withheld from brokers.
CREATE TABLE outbox_local_types (
  event_type TEXT NOT NULL PRIMARY KEY
);

-- Lane leases. The fence increases with every claim.
CREATE TABLE outbox_lanes (
  lane INTEGER PRIMARY KEY,
  claimed_by TEXT,
  claim_until INTEGER,
  fence INTEGER NOT NULL DEFAULT 0
);

-- Relay heartbeats.
CREATE TABLE outbox_relays (
  relay_id TEXT PRIMARY KEY NOT NULL,
  heartbeat_until INTEGER NOT NULL,
  started_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  -- Whether the relay leaves all lanes to others, because it is stopping or only they can reach the broker.
  standby INTEGER NOT NULL DEFAULT 0,
  broker_unavailable INTEGER NOT NULL DEFAULT 0,
  -- Why the relay cannot publish. NULL while it can.
  error TEXT,
  -- The relay's log retention. NULL if it has none configured, 0 if it keeps no published events.
  retention_ms INTEGER
);

-- At most one row: JSON with the outbox's name and the identity of each destination.
CREATE TABLE outbox_owner (
  only_row INTEGER PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  profile TEXT NOT NULL
);

-- One row while both the feed and a relay deliver every event, and otherwise none.
CREATE TABLE outbox_fanout (
  only_row INTEGER PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  -- If the feed came first, the time since which the relay publishes every event.
  relay_since INTEGER
);

-- Aggregates whose next event is failing or quarantined, or that are being released.
CREATE TABLE outbox_holds (
  sequence_name TEXT NOT NULL,
  sequence_id TEXT NOT NULL,
  lane INTEGER NOT NULL,
  event_id TEXT NOT NULL,
  aggregate_sequence INTEGER NOT NULL,
  state TEXT NOT NULL CHECK (state IN ('retrying', 'quarantined', 'releasing')),
  released_through INTEGER,
  attempt_count INTEGER NOT NULL DEFAULT 0,
  retry_at INTEGER,
  -- The same for errors that differ only in IDs.
  error_group TEXT,
  -- When the state or error was last written. Keeps later failures out of a bulk skip.
  changed_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  last_error TEXT,
  since INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  PRIMARY KEY (sequence_name, sequence_id)
);
CREATE INDEX outbox_holds_due ON outbox_holds (lane, retry_at);

-- Payloads and skip markers that are published instead of the logged event.
CREATE TABLE outbox_repairs (
  event_id TEXT PRIMARY KEY NOT NULL,
  kind TEXT NOT NULL CHECK (kind IN ('replace', 'skip')),
  payload TEXT,
  schema_version INTEGER,
  actor TEXT NOT NULL,
  reason TEXT NOT NULL,
  repaired_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)
);

-- Publication records. Not every published event has one.
CREATE TABLE outbox_published (
  event_id TEXT PRIMARY KEY NOT NULL,
  published_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)
);

-- The greatest recorded_at of the deleted events of each type.
CREATE TABLE outbox_expired (
  event_type TEXT PRIMARY KEY NOT NULL,
  expired_until INTEGER NOT NULL
);

-- Leases that let one process at a time run each cleanup task.
CREATE TABLE outbox_cleanup_leases (
  task TEXT PRIMARY KEY NOT NULL,
  owner TEXT,
  lease_until INTEGER,
  next_due INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  fence INTEGER NOT NULL DEFAULT 0,
  -- When cleanup last warned about the consumers that keep events from expiring.
  warned_at INTEGER
);

-- The log retentions of services without a relay. Services with the same retention renew the same row.
CREATE TABLE outbox_retentions (
  retention_ms INTEGER PRIMARY KEY NOT NULL,
  -- The retention applies to every process until this time.
  heartbeat_until INTEGER NOT NULL
);

-- The consumers of the database transport.
CREATE TABLE outbox_subscriptions (
  consumer_name TEXT PRIMARY KEY NOT NULL,
  -- Random, so that a subscription that is removed and created again has another ID.
  subscription_id INTEGER NOT NULL,
  -- Every earlier event of the feed is acknowledged.
  next_position INTEGER NOT NULL,
  -- Set while the consumer may need events from before next_position. Cleanup deletes nothing meanwhile.
  protected_at INTEGER,
  -- Empty until the consumer has connected.
  inbox_id TEXT NOT NULL DEFAULT '',
  created_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)
);

-- The cursors and heartbeats of the instances that read a subscription.
CREATE TABLE outbox_subscribers (
  instance_id INTEGER NOT NULL,
  -- One bit for each hash slot whose events before next_position are acknowledged.
  slots INTEGER NOT NULL,
  subscription_id INTEGER NOT NULL,
  next_position INTEGER NOT NULL,
  heartbeat_until INTEGER NOT NULL,
  -- Whether the instance runs alone, and has set heartbeat_until far ahead instead of renewing it.
  is_quiet INTEGER NOT NULL DEFAULT 0,
  PRIMARY KEY (instance_id, slots)
);

-- The batches of events that subscriptions read. Positions count events.
CREATE TABLE outbox_feed (
  first_position INTEGER PRIMARY KEY,
  next_position INTEGER NOT NULL,
  -- Differs if the database loses the batch and assigns its position again.
  stamp INTEGER NOT NULL,
  published_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  -- The earliest recorded_at of its events.
  oldest_at INTEGER,
  -- JSON with the headers of a replay.
  headers TEXT,
  -- 16 bytes per event.
  event_ids BLOB NOT NULL
);

-- Where the feed began or resumed after events had been published without it, and the time of the last one.
CREATE TABLE outbox_feed_starts (
  first_position INTEGER NOT NULL,
  published_until INTEGER NOT NULL,
  PRIMARY KEY (first_position, published_until)
);

-- Stored responses of transact_once.
CREATE TABLE outbox_idempotency_keys (
  idempotency_key TEXT PRIMARY KEY NOT NULL,
  fingerprint TEXT NOT NULL,
  -- JSON, stored as text so that it is returned unchanged. NULL only inside the inserting transaction.
  response TEXT,
  recorded_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)
);
CREATE INDEX outbox_idempotency_keys_recorded ON outbox_idempotency_keys (recorded_at);

-- Append-only history of repairs. Rows outlive their events and contain no payloads.
CREATE TABLE outbox_audit (
  audit_id TEXT PRIMARY KEY NOT NULL,
  repaired_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  event_id TEXT NOT NULL,
  kind TEXT NOT NULL,
  actor TEXT NOT NULL,
  reason TEXT NOT NULL,
  -- The consumer whose subscription was removed.
  consumer_name TEXT,
  -- The tenant of the aggregate.
  tenant TEXT,
  -- The result of an erasure, as JSON.
  report TEXT,
  -- The remaining columns are NULL if the event was missing from the log.
  aggregate_type TEXT,
  aggregate_id TEXT,
  aggregate_sequence INTEGER,
  event_type TEXT
);
CREATE INDEX outbox_audit_event ON outbox_audit (event_id);
CREATE INDEX outbox_audit_aggregate ON outbox_audit (aggregate_id);

-- The publication state of every logged event, for operators.
CREATE VIEW outbox_status AS
SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version,
       e.producer_id, e.sequence_name, e.sequence_id, e.occurred_at, e.recorded_at,
       CASE WHEN p.event_id IS NULL THEN 'published'
            WHEN h.event_id = e.event_id AND h.state <> 'releasing' THEN h.state
            WHEN p.held THEN 'parked'
            ELSE 'pending' END AS state,
       CASE WHEN h.event_id = e.event_id THEN h.attempt_count ELSE 0 END AS attempts,
       CASE WHEN h.event_id = e.event_id THEN h.last_error END AS last_error,
       l.claimed_by AS relay
FROM outbox_events e
LEFT JOIN outbox_pending p ON p.event_id = e.event_id
LEFT JOIN outbox_holds h ON h.sequence_name = e.sequence_name AND h.sequence_id = e.sequence_id
LEFT JOIN outbox_lanes l ON l.lane = p.lane;

INSERT INTO outbox_lanes (lane) VALUES (0), (1), (2), (3), (4), (5), (6), (7), (8), (9), (10), (11), (12), (13), (14), (15), (16), (17), (18), (19), (20), (21), (22), (23), (24), (25), (26), (27), (28), (29), (30), (31), (32), (33), (34), (35), (36), (37), (38), (39), (40), (41), (42), (43), (44), (45), (46), (47), (48), (49), (50), (51), (52), (53), (54), (55), (56), (57), (58), (59), (60), (61), (62), (63);
INSERT INTO outbox_meta (lanes, producer_id, revision, compatible_revision) VALUES (64, lower(hex(randomblob(8))), 1, 1);
UPDATE outbox_meta SET revision = 2, compatible_revision = 1 WHERE revision = 2 - 1;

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

INSERT INTO outbox_consumer_meta (inbox_id, revision, compatible_revision) VALUES (lower(hex(randomblob(8))), 1, 1);
UPDATE outbox_consumer_meta SET revision = 2, compatible_revision = 1 WHERE revision = 2 - 1;
