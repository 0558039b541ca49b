-- Revision 1 of the outbox schema for PostgreSQL.

-- A single row, inserted when the rest of the migration has succeeded.
CREATE TABLE outbox_meta (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  lanes integer NOT NULL CHECK (lanes BETWEEN 1 AND 1024),
  -- The producer ID of new sequences.
  producer_id text NOT NULL,
  -- The connector's replication slot, if Debezium publishes the log instead of a relay.
  debezium_slot text,
  is_copy boolean NOT NULL DEFAULT false,
  revision integer NOT NULL,
  -- The oldest revision whose builds can use these tables.
  compatible_revision integer NOT NULL
);

-- The event log. Only an erasure updates its rows.
-- Here and in the queue, the columns are ordered by alignment, so that no bytes are wasted between them.
CREATE TABLE outbox_events (
  event_id uuid PRIMARY KEY,
  aggregate_sequence bigint NOT NULL,
  occurred_at timestamptz NOT NULL,
  recorded_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  -- Lets readers limit their memory use without reading the payload and headers. Appends compute it, because
  -- PostgreSQL would prepare a generated column or a check constraint again for every statement.
  size_bytes bigint NOT NULL DEFAULT 0,
  schema_version integer NOT NULL,
  event_type text NOT NULL,
  aggregate_type text NOT NULL,
  aggregate_id text NOT NULL,
  -- The ordering key: the sequence in which the event was numbered.
  producer_id text NOT NULL,
  sequence_name text COLLATE "C" NOT NULL,
  sequence_id text COLLATE "C" NOT NULL,
  payload jsonb NOT NULL,
  headers jsonb NOT NULL DEFAULT '{}',
  UNIQUE (sequence_name, sequence_id, aggregate_sequence)
);
-- event_id breaks ties. Without it, each cleanup batch would sort all rows that share a timestamp.
-- After a VACUUM of an empty table, all applicable indexes look equally cheap. The predicate is always true, but it
-- makes this index inapplicable to lookups by event ID.
CREATE INDEX outbox_events_age ON outbox_events (recorded_at, event_id) WHERE recorded_at IS NOT NULL;

-- The queue of unpublished events.
CREATE TABLE outbox_pending (
  event_id uuid PRIMARY KEY,
  position bigint GENERATED ALWAYS AS IDENTITY,
  lane smallint NOT NULL,
  held boolean NOT NULL DEFAULT false,
  -- Whether the feed has the event, so that it only awaits the relay.
  in_feed boolean NOT NULL DEFAULT false
);
CREATE INDEX outbox_pending_reading ON outbox_pending (lane, position) WHERE NOT held;
-- For publishing to the feed. The predicate is always true, but keeps relays from using this index.
CREATE INDEX outbox_pending_in_feed ON outbox_pending (in_feed, position) WHERE lane >= 0;

-- The last number assigned in each sequence.
CREATE TABLE outbox_sequences (
  sequence_name text COLLATE "C" NOT NULL,
  sequence_id text COLLATE "C" NOT NULL,
  last_sequence bigint NOT NULL,
  -- Never changes, so a copy of this row continues the sequence in another outbox.
  producer_id text NOT NULL,
  -- The last number at the time of a move to another outbox, which assigns all later ones.
  moved_after bigint,
  PRIMARY KEY (sequence_name, sequence_id),
  CONSTRAINT outbox_sequences_moved CHECK (last_sequence <= moved_after)
);

-- Events that are appended when they are due. Each timer's sequence has a row in outbox_sequences.
CREATE TABLE outbox_timers (
  -- The aggregate's original name. In a shared sequence, its name when the timer was scheduled.
  owner text NOT NULL,
  -- The aggregate's ID, with the prefix of its tenant.
  aggregate_key text NOT NULL,
  name text NOT NULL,
  -- Changes whenever the timer is scheduled again.
  timer_id uuid NOT NULL,
  due_at timestamptz NOT NULL,
  -- The time of the next attempt. Later than due_at only after a failure.
  fire_at timestamptz NOT NULL,
  -- Only for a recurring event: the time for which its schedule returned due_at. Such a row has an empty owner, its
  -- sequence's name as aggregate_key, and no payload.
  recurs_after timestamptz,
  -- Whether a changed schedule has postponed this occurrence, which can happen only once.
  postponed boolean NOT NULL DEFAULT false,
  sequence_name text COLLATE "C" NOT NULL,
  sequence_id text COLLATE "C" NOT NULL,
  aggregate_type text NOT NULL,
  aggregate_id text NOT NULL,
  event_type text NOT NULL,
  schema_version integer NOT NULL,
  size_bytes bigint GENERATED ALWAYS AS (octet_length(payload::text) + octet_length(headers::text)) STORED,
  last_error text,
  headers jsonb NOT NULL,
  payload jsonb NOT NULL,
  PRIMARY KEY (owner, aggregate_key, name)
);
CREATE INDEX outbox_timers_id ON outbox_timers (timer_id);
CREATE INDEX outbox_timers_due ON outbox_timers (fire_at, timer_id);

-- The original name of each declared aggregate type.
CREATE TABLE outbox_aggregates (
  aggregate_type text NOT NULL PRIMARY KEY,
  sequence_name text COLLATE "C" NOT NULL,
  requires_tenant boolean NOT NULL DEFAULT false
);

-- The event types that are withheld from brokers.
CREATE TABLE outbox_local_types (
  event_type text NOT NULL PRIMARY KEY
);

-- Lane leases. The fence increases with every claim.
CREATE TABLE outbox_lanes (
  lane smallint PRIMARY KEY,
  claimed_by text,
  claim_until timestamptz,
  fence bigint NOT NULL DEFAULT 0
);

-- Relay heartbeats.
CREATE TABLE outbox_relays (
  relay_id text PRIMARY KEY,
  heartbeat_until timestamptz NOT NULL,
  started_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  -- Whether the relay leaves all lanes to others, because it is stopping or only they can reach the broker.
  standby boolean NOT NULL DEFAULT false,
  broker_unavailable boolean NOT NULL DEFAULT false,
  -- Why the relay cannot publish. NULL while it can.
  error text,
  -- The relay's log retention. NULL if it has none configured, 0 if it keeps no published events.
  retention_ms bigint
);

-- At most one row: JSON with the outbox's name and the identity of each destination.
CREATE TABLE outbox_owner (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  profile text NOT NULL
);

-- One row while both the feed and a relay deliver every event, and otherwise none.
CREATE TABLE outbox_fanout (
  only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
  -- If the feed came first, the time since which the relay publishes every event.
  relay_since timestamptz
);

-- Aggregates whose next event is failing or quarantined, or that are being released.
CREATE TABLE outbox_holds (
  sequence_name text COLLATE "C" NOT NULL,
  sequence_id text COLLATE "C" NOT NULL,
  lane smallint NOT NULL,
  event_id uuid NOT NULL,
  aggregate_sequence bigint NOT NULL,
  state text NOT NULL CHECK (state IN ('retrying', 'quarantined', 'releasing')),
  released_through bigint,
  attempt_count integer NOT NULL DEFAULT 0,
  retry_at timestamptz,
  -- The same for errors that differ only in IDs.
  error_group text,
  -- When the state or error was last written. Keeps later failures out of a bulk skip.
  changed_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  last_error text,
  since timestamptz NOT NULL DEFAULT clock_timestamp(),
  PRIMARY KEY (sequence_name, sequence_id)
);
CREATE INDEX outbox_holds_due ON outbox_holds (lane, retry_at);

-- Payloads and skip markers that are published instead of the logged event.
CREATE TABLE outbox_repairs (
  event_id uuid PRIMARY KEY,
  kind text NOT NULL CHECK (kind IN ('replace', 'skip')),
  payload jsonb,
  schema_version integer,
  actor text NOT NULL,
  reason text NOT NULL,
  repaired_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- Publication records. Not every published event has one.
CREATE TABLE outbox_published (
  event_id uuid PRIMARY KEY,
  published_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- The greatest recorded_at of the deleted events of each type.
CREATE TABLE outbox_expired (
  event_type text PRIMARY KEY NOT NULL,
  expired_until timestamptz NOT NULL
);

-- Leases that let one process at a time run each cleanup task.
CREATE TABLE outbox_cleanup_leases (
  task text PRIMARY KEY,
  owner text,
  lease_until timestamptz,
  next_due timestamptz NOT NULL DEFAULT clock_timestamp(),
  fence bigint NOT NULL DEFAULT 0,
  -- When cleanup last warned about the consumers that keep events from expiring.
  warned_at timestamptz
);

-- The log retentions of services without a relay. Services with the same retention renew the same row.
CREATE TABLE outbox_retentions (
  retention_ms bigint PRIMARY KEY NOT NULL,
  -- The retention applies to every process until this time.
  heartbeat_until timestamptz NOT NULL
);

-- The consumers of the database transport.
CREATE TABLE outbox_subscriptions (
  consumer_name text PRIMARY KEY NOT NULL,
  -- Random, so that a subscription that is removed and created again has another ID.
  subscription_id bigint NOT NULL,
  -- Every earlier event of the feed is acknowledged.
  next_position bigint NOT NULL,
  -- Set while the consumer may need events from before next_position. Cleanup deletes nothing meanwhile.
  protected_at timestamptz,
  -- Empty until the consumer has connected.
  inbox_id text NOT NULL DEFAULT '',
  created_at timestamptz NOT NULL DEFAULT clock_timestamp()
);

-- The cursors and heartbeats of the instances that read a subscription.
CREATE TABLE outbox_subscribers (
  instance_id bigint NOT NULL,
  -- One bit for each hash slot whose events before next_position are acknowledged.
  slots bigint NOT NULL,
  subscription_id bigint NOT NULL,
  next_position bigint NOT NULL,
  heartbeat_until timestamptz NOT NULL,
  -- Whether the instance runs alone, and has set heartbeat_until far ahead instead of renewing it.
  is_quiet boolean NOT NULL DEFAULT false,
  PRIMARY KEY (instance_id, slots)
);

-- The batches of events that subscriptions read. Positions count events.
CREATE TABLE outbox_feed (
  first_position bigint PRIMARY KEY,
  next_position bigint NOT NULL,
  -- Differs if the database loses the batch and assigns its position again.
  stamp bigint NOT NULL,
  published_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  -- The earliest recorded_at of its events.
  oldest_at timestamptz,
  -- The queue positions that may still be pending; see outbox_publish_to_feed. Those below sweep_until were drawn by
  -- transactions that are older than sweep_xid.
  sweep_xid xid8 NOT NULL DEFAULT '0',
  sweep_until bigint NOT NULL DEFAULT 0,
  unseen int8multirange NOT NULL DEFAULT '{[0,)}',
  -- JSON with the headers of a replay.
  headers text,
  -- 16 bytes per event.
  event_ids bytea NOT NULL
);
ALTER TABLE outbox_feed ALTER event_ids SET STORAGE EXTERNAL;

-- Where the feed began or resumed after events had been published without it, and the time of the last one.
CREATE TABLE outbox_feed_starts (
  first_position bigint NOT NULL,
  published_until timestamptz NOT NULL,
  PRIMARY KEY (first_position, published_until)
);

-- Stored responses of transact_once.
CREATE TABLE outbox_idempotency_keys (
  idempotency_key text PRIMARY KEY NOT NULL,
  fingerprint text NOT NULL,
  -- JSON, stored as text so that it is returned unchanged. NULL only inside the inserting transaction.
  response text,
  recorded_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX outbox_idempotency_keys_recorded ON outbox_idempotency_keys (recorded_at);

-- Append-only history of repairs. Rows outlive their events and contain no payloads.
CREATE TABLE outbox_audit (
  audit_id uuid PRIMARY KEY,
  repaired_at timestamptz NOT NULL DEFAULT clock_timestamp(),
  event_id uuid NOT NULL,
  kind text NOT NULL,
  actor text NOT NULL,
  reason text NOT NULL,
  -- The consumer whose subscription was removed.
  consumer_name text,
  -- The tenant of the aggregate.
  tenant text,
  -- The result of an erasure, as JSON.
  report text,
  -- The remaining columns are NULL if the event was missing from the log.
  aggregate_type text,
  aggregate_id text,
  aggregate_sequence bigint,
  event_type text
);
CREATE INDEX outbox_audit_event ON outbox_audit (event_id);
CREATE INDEX outbox_audit_aggregate ON outbox_audit (aggregate_id);

-- The publication state of every logged event, for operators.
CREATE VIEW outbox_status AS
SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version,
       e.producer_id, e.sequence_name, e.sequence_id, e.occurred_at, e.recorded_at,
       CASE WHEN p.event_id IS NULL THEN (SELECT CASE WHEN debezium_slot IS NULL THEN 'published' ELSE 'delegated' END
                                          FROM outbox_meta)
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

-- ---------------------------------------------------------------------------------------------------------------------
-- Table padding
--
-- A connection caches the sequential scan that it planned while a table was nearly empty, and keeps using it after a
-- burst of inserts until the next ANALYZE. Custom plans avoid this, but are too slow for statements that run per event
-- or per request. Each of their lookups in a padded table must have only one applicable index; see outbox_events_age.
-- outbox_pending is not padded, because a short queue is read faster without an index.
--
-- The planner prefers indexes once a table has enough pages, so this section allocates pages and stops VACUUM from
-- truncating them. Four rows fill a page. The rows are rolled back, so nothing else sees them.

ALTER TABLE outbox_idempotency_keys SET (vacuum_truncate = false);
ALTER TABLE outbox_feed SET (vacuum_truncate = false);
ALTER TABLE outbox_timers SET (vacuum_truncate = false);
ALTER TABLE outbox_holds SET (vacuum_truncate = false);
ALTER TABLE outbox_repairs SET (vacuum_truncate = false);
ALTER TABLE outbox_events SET (vacuum_truncate = false);
-- Unlike a savepoint, this block also rolls back if the script runs outside a transaction.
DO $$ BEGIN
-- The log needs more pages because it is also queried by lists of IDs.
INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, producer_id, sequence_name, sequence_id,
                           aggregate_sequence, event_type, schema_version, payload, occurred_at)
SELECT gen_random_uuid(), '', '', '', '', '', n, repeat(' ', 1850), 1, '{}', clock_timestamp()
FROM generate_series(1, 400) n;
INSERT INTO outbox_holds (sequence_name, sequence_id, lane, event_id, aggregate_sequence, state, last_error)
SELECT '', n::text, 0, gen_random_uuid(), 1, 'retrying', repeat(' ', 1850) FROM generate_series(1, 100) n;
INSERT INTO outbox_repairs (event_id, kind, actor, reason)
SELECT gen_random_uuid(), 'skip', '', repeat(' ', 1850) FROM generate_series(1, 100);
INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint)
SELECT n::text, repeat(' ', 1850) FROM generate_series(1, 100) n;
INSERT INTO outbox_feed (first_position, next_position, stamp, event_ids, headers)
SELECT -n, 0, 0, '', repeat(' ', 1850) FROM generate_series(1, 100) n;
INSERT INTO outbox_timers (owner, aggregate_key, name, timer_id, due_at, fire_at, sequence_name, sequence_id,
                           aggregate_type, aggregate_id, event_type, schema_version, headers, payload)
SELECT '', '', n::text, gen_random_uuid(), now(), now(), '', '', '', '', repeat(' ', 1850), 1, '{}', '{}'
FROM generate_series(1, 100) n;
RAISE EXCEPTION 'roll back the padding';
EXCEPTION WHEN raise_exception THEN NULL;
END $$;
