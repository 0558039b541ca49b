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
