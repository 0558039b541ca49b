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

-- Functions for producers that do not use the Rust library. They run with the caller's privileges, and may be left over
-- after another tool has dropped the tables.
--
-- Text parameters inherit the collation of the caller's columns, which may be case-insensitive, so comparisons specify
-- their own.

-- Declares an aggregate type, like `name` and `formerly` in #[aggregate]. Repeating a declaration does nothing.
CREATE OR REPLACE FUNCTION outbox_declare_aggregate(name text, formerly text DEFAULT NULL)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
  pattern CONSTANT text COLLATE "default" := '^[A-Za-z][A-Za-z0-9._-]{0,63}$';
  declared CONSTANT text COLLATE "default" := name;
  original CONSTANT text COLLATE "default" := coalesce(formerly, name);
  conflict record;
BEGIN
  IF (declared ~ pattern AND original ~ pattern) IS NOT TRUE THEN
    RAISE invalid_parameter_value USING
      MESSAGE = format('cannot declare aggregate type %L: names must match %s', declared, pattern);
  END IF;
  IF declared LIKE 'outbox.shared.%' THEN
    RAISE invalid_parameter_value USING MESSAGE = 'cannot declare aggregate type: the prefix "outbox.shared." is reserved';
  END IF;
  IF EXISTS (SELECT FROM outbox_aggregates WHERE aggregate_type = declared AND sequence_name = original) THEN
    RETURN;
  END IF;
  -- Inserting first waits for a concurrent declaration.
  INSERT INTO outbox_aggregates (aggregate_type, sequence_name) VALUES (declared, original) ON CONFLICT DO NOTHING;
  -- The log reveals the names of a service that does not call `migrate`.
  SELECT * INTO conflict
  FROM (SELECT aggregate_type, sequence_name FROM outbox_aggregates
        UNION ALL SELECT aggregate_type, sequence_name FROM outbox_events) known
  WHERE (aggregate_type IN (declared, original) OR sequence_name = declared) AND sequence_name <> original LIMIT 1;
  IF FOUND THEN
    RAISE invalid_parameter_value USING
      MESSAGE = format('cannot declare aggregate type %L: the original name of %L is %L; pass it as formerly',
                       declared, conflict.aggregate_type, conflict.sequence_name);
  END IF;
END $$;

-- Stores an event in the caller's transaction and returns its ID. Errors never quote payloads or header values.
CREATE OR REPLACE FUNCTION outbox_append(aggregate_type text, aggregate_id text, event_type text,
                                         schema_version integer, payload jsonb, headers jsonb DEFAULT '{}')
RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
  library_headers CONSTANT text[] COLLATE "C" :=
    ARRAY['correlationid', 'causationid', 'traceparent', 'tracestate', 'compatibleversion', 'outbox-tenant'];
  attributes CONSTANT text[] COLLATE "C" :=
    ARRAY['specversion', 'id', 'source', 'type', 'subject', 'time', 'datacontenttype', 'dataschema', 'data',
          'aggregatetype', 'producerid', 'sequencename', 'sequenceid', 'sequence', 'schemaversion', 'headers'];
  original text COLLATE "default";
  key_id text;
  problem text;
  header text COLLATE "C";
  header_value text COLLATE "C";
  value_bytes integer;
  custom_count integer := 0;
  custom_bytes integer := 0;
  meta record;
  next_sequence bigint;
  key_producer text;
  appended_at timestamptz;
  micros bigint;
  new_id uuid;
  digest bytea;
BEGIN
  SELECT a.sequence_name INTO original FROM outbox_aggregates a
  WHERE a.aggregate_type = outbox_append.aggregate_type COLLATE "default";
  problem := CASE
    WHEN num_nulls(aggregate_type, aggregate_id, event_type, schema_version, payload, headers) > 0 THEN
      'arguments must not be null'
    WHEN original IS NULL THEN
      format('aggregate type %L is not declared; call outbox_runtime::migrate in the Rust service that defines it, '
             'or outbox_declare_aggregate', aggregate_type)
    WHEN length(aggregate_id) > 255 THEN 'aggregate_id is longer than 255 characters'
    WHEN length(replace(replace(headers ->> 'outbox-tenant', '~', '~0'), '/', '~1')) + length(aggregate_id) > 254 THEN
      'the tenant and aggregate_id are longer than 254 characters'
    WHEN length(event_type) > 128 OR event_type COLLATE "C" !~ '^[A-Za-z][A-Za-z0-9._-]*$' THEN
      'event_type must start with a letter and have at most 128 ASCII letters, digits, ".", "_" or "-"'
    WHEN event_type COLLATE "C" LIKE 'outbox.%' THEN 'the event_type prefix "outbox." is reserved'
    WHEN schema_version NOT BETWEEN 1 AND 65535 THEN 'schema_version must be between 1 and 65535'
    WHEN jsonb_typeof(payload) <> 'object' THEN 'payload must be a JSON object'
    WHEN jsonb_path_exists(payload, 'strict $.**{100} ? (@.type() == "object" || @.type() == "array")') THEN
      'payload is nested deeper than 100 levels'
    WHEN jsonb_path_exists(payload, 'strict $.** ? (@ > 1.7976931348623157e308 || @ < -1.7976931348623157e308)') THEN
      'payload contains a number outside the range of a 64-bit float; send it as a string'
    -- serde_json does not parse an object with one of these keys as an object.
    WHEN jsonb_path_exists(payload, 'strict $.**."$serde_json::private::RawValue"')
      OR jsonb_path_exists(payload, 'strict $.**."$serde_json::private::Number"') THEN
      'payload contains a reserved key that starts with "$serde_json::private::"'
    WHEN jsonb_typeof(headers) <> 'object' THEN 'headers must be a JSON object'
    -- All names of a renamed aggregate lead to the same sequences.
    WHEN headers ->> 'outbox-tenant' IS NULL AND EXISTS (
      SELECT FROM outbox_aggregates a
      WHERE a.requires_tenant AND a.sequence_name = original
        AND (original NOT LIKE 'outbox.shared.%' OR a.aggregate_type = outbox_append.aggregate_type COLLATE "default")
    ) THEN format('aggregate type %L requires a tenant; set the header outbox-tenant', aggregate_type)
  END;
  IF problem IS NULL AND headers <> '{}' THEN
    FOR header, header_value IN SELECT * FROM jsonb_each_text(headers) LOOP
      value_bytes := octet_length(convert_to(header_value, 'UTF8'));
      IF header <> ALL (library_headers) THEN
        custom_count := custom_count + 1;
        custom_bytes := custom_bytes + length(header) + value_bytes;
      END IF;
      problem := CASE
        WHEN length(header) > 64 OR header !~ '^[A-Za-z0-9._-]+$' THEN
          format('header name %L must have 1 to 64 ASCII letters, digits, ".", "_" or "-"', header)
        WHEN header <> ALL (library_headers)
          AND (lower(header) = ANY (attributes || library_headers) OR lower(header) LIKE 'outbox-%') THEN
          format('header name %L is reserved', header)
        WHEN jsonb_typeof(headers -> header) <> 'string' THEN format('value of header %L must be a string', header)
        WHEN value_bytes > 1024 THEN format('value of header %L is longer than 1024 bytes', header)
        WHEN custom_count > 32 OR custom_bytes > 4096 THEN 'custom headers exceed the limit of 32 or 4096 bytes'
        WHEN header = 'compatibleversion'
          AND (substring(header_value FROM '^[1-9][0-9]{0,4}$')::integer < schema_version) IS NOT TRUE THEN
          'header compatibleversion must be a version below schema_version'
      END;
      EXIT WHEN problem IS NOT NULL;
    END LOOP;
  END IF;
  IF problem IS NOT NULL THEN
    RAISE invalid_parameter_value USING MESSAGE = format('cannot append event %L: %s', event_type, problem);
  END IF;
  -- Other encodings can store text that the relay's UTF-8 connection cannot read.
  IF getdatabaseencoding() <> 'UTF8' THEN
    PERFORM convert_to(payload::text, 'UTF8');
  END IF;

  SELECT m.producer_id, m.lanes INTO meta FROM outbox_meta m;
  IF NOT FOUND THEN
    RAISE object_not_in_prerequisite_state USING
      MESSAGE = 'cannot append event: outbox_meta is empty; finish the migration and retry the transaction';
  END IF;
  key_id := CASE WHEN original LIKE 'outbox.shared.%' THEN 'all'
                 ELSE concat_ws('/', replace(replace(headers ->> 'outbox-tenant', '~', '~0'), '/', '~1'),
                                aggregate_id) END;
  -- This row stays locked until the transaction ends, as it does after a save.
  INSERT INTO outbox_sequences AS s (sequence_name, sequence_id, last_sequence, producer_id)
  VALUES (original, key_id, 1, meta.producer_id)
  ON CONFLICT (sequence_name, sequence_id) DO UPDATE SET last_sequence = s.last_sequence + 1
  RETURNING s.last_sequence, s.producer_id INTO next_sequence, key_producer;

  -- A UUIDv7 with a sub-millisecond fraction (RFC 9562, section 6.2).
  appended_at := clock_timestamp();
  micros := extract(epoch FROM appended_at) * 1000000;
  new_id := encode(int8send(micros / 1000 * 65536 + 7 * 4096 + micros % 1000 * 4096 / 1000)
                   || substr(uuid_send(gen_random_uuid()), 9), 'hex');
  INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version,
                             payload, headers, occurred_at, producer_id, sequence_name, sequence_id, size_bytes)
  VALUES (new_id, aggregate_type, aggregate_id, next_sequence, event_type, schema_version,
          payload, headers, appended_at, key_producer, original, key_id,
          octet_length(payload::text) + octet_length(headers::text));

  -- Must match outbox_runtime::lane_of.
  digest := sha256(convert_to(original, 'UTF8') || decode('00', 'hex') || convert_to(key_id, 'UTF8'));
  INSERT INTO outbox_pending (lane, event_id)
  VALUES ((get_byte(digest, 0) * 65536 + get_byte(digest, 1) * 256 + get_byte(digest, 2)) % meta.lanes, new_id);
  RETURN new_id;
END $$;

-- Keeps events out of the queue. A trigger calls this function only while Debezium publishes the log.
CREATE OR REPLACE FUNCTION outbox_skip_queue() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
  -- Discards the row of outbox_pending. The migration recognizes this function by that name.
  RETURN NULL;
END $$;

-- Publishes up to max_events of the lowest new rows to the feed, and returns the feed's last batch.
--
-- An old snapshot keeps deleted rows in the queue. To skip them, each batch stores the positions that no call has seen.
-- A gap is dropped once every transaction that could fill it has ended. With recheck, a row outside of those positions
-- is found too, which takes a reset of the sequence.
--
-- The settings keep a plan that was made for an empty queue from reading the whole backlog after a burst.
CREATE OR REPLACE FUNCTION outbox_publish_to_feed(max_events integer, recheck boolean, OUT first_position bigint,
  OUT next_position bigint, OUT stamp bigint, OUT event_ids bytea, OUT headers text, OUT has_more boolean,
  OUT has_published boolean)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan AS $$
DECLARE
  -- Taken before the queue is read, so that the read sees every transaction that has ended by now.
  running CONSTANT pg_snapshot := pg_current_snapshot();
  last record;
  batch record;
BEGIN
  SELECT f.first_position, f.next_position, f.stamp, f.event_ids, f.headers, f.unseen, f.sweep_xid, f.sweep_until
  INTO STRICT last FROM outbox_feed f ORDER BY f.first_position DESC LIMIT 1;
  first_position := last.first_position; next_position := last.next_position; stamp := last.stamp;
  event_ids := last.event_ids; headers := last.headers; has_more := false; has_published := false;
  IF recheck THEN
    IF NOT last.unseen @> (SELECT position FROM outbox_pending WHERE lane >= 0 AND NOT in_feed ORDER BY 1 LIMIT 1) THEN
      last.unseen := '{[0,)}'; last.sweep_until := 0;
    END IF;
  END IF;

  SELECT count(*) AS size, array_agg(p.ctid) AS tids, string_agg(uuid_send(p.event_id), '') AS ids,
    range_agg(int8range(p.position, p.position + 1)) AS positions, EXISTS (SELECT FROM outbox_fanout) AS has_fanout,
    min((SELECT e.recorded_at FROM outbox_events e WHERE e.event_id = p.event_id)) AS oldest_at
  INTO batch FROM (
    SELECT p.* FROM unnest(last.unseen) gap, LATERAL (
      SELECT ctid, event_id, position FROM outbox_pending
      WHERE lane >= 0 AND NOT in_feed AND position >= lower(gap)
        AND position < coalesce(upper(gap), 9223372036854775807)
      ORDER BY position LIMIT max_events) p
    WHERE EXISTS (SELECT FROM outbox_subscriptions) OR EXISTS (SELECT FROM outbox_fanout)
    ORDER BY p.position LIMIT max_events) p;
  IF batch.size = 0 THEN RETURN; END IF;

  last.unseen := last.unseen - batch.positions;
  IF pg_snapshot_xmin(running) > last.sweep_xid THEN
    last.unseen := last.unseen * int8multirange(int8range(least(last.sweep_until, upper(batch.positions)), NULL));
  END IF;
  -- A save has its transaction ID before it draws a position, and this transaction gets its own after the read.
  -- A stored ID that is higher comes from another server.
  IF last.sweep_xid NOT BETWEEN pg_snapshot_xmin(running) AND pg_current_xact_id() THEN
    last.sweep_xid := pg_current_xact_id(); last.sweep_until := upper(batch.positions);
  END IF;
  -- Rollbacks during a long transaction must not enlarge the rows without limit.
  IF pg_column_size(last.unseen) > 1500 THEN
    last.unseen := last.unseen + (SELECT int8multirange(int8range(lower(last.unseen), lower(gap)))
                                  FROM unnest(last.unseen) gap ORDER BY gap OFFSET 8 LIMIT 1);
  END IF;

  last.stamp := date_part('epoch', clock_timestamp()) * 1e6;
  INSERT INTO outbox_feed (first_position, next_position, stamp, oldest_at, event_ids, unseen, sweep_xid, sweep_until)
  VALUES (last.next_position, last.next_position + batch.size, last.stamp, batch.oldest_at, batch.ids, last.unseen,
          last.sweep_xid, last.sweep_until)
  ON CONFLICT DO NOTHING;
  has_published := FOUND; has_more := NOT FOUND OR batch.size = max_events;
  IF has_published THEN
    -- The rows have kept their places, because a relay writes only those in the feed.
    IF batch.has_fanout THEN
      UPDATE outbox_pending SET in_feed = true WHERE ctid = ANY (batch.tids);
    ELSE
      DELETE FROM outbox_pending WHERE ctid = ANY (batch.tids);
    END IF;
    first_position := last.next_position; next_position := last.next_position + batch.size; stamp := last.stamp;
    event_ids := batch.ids; headers := NULL;
  END IF;
END $$;

-- Binds the functions to this outbox, regardless of the caller's search path and temporary tables.
DO $$ BEGIN
EXECUTE format('ALTER FUNCTION outbox_declare_aggregate(text, text) SET search_path = %I, pg_temp', current_schema());
EXECUTE format('ALTER FUNCTION outbox_append(text, text, text, integer, jsonb, jsonb) SET search_path = %I, pg_temp',
               current_schema());
EXECUTE format('ALTER FUNCTION outbox_publish_to_feed SET search_path = %I, pg_temp', current_schema());
END $$;

INSERT INTO outbox_lanes (lane) VALUES (0), (1), (2), (3), (4), (5), (6), (7), (8), (9), (10), (11), (12), (13), (14), (15), (16), (17), (18), (19), (20), (21), (22), (23), (24), (25), (26), (27), (28), (29), (30), (31), (32), (33), (34), (35), (36), (37), (38), (39), (40), (41), (42), (43), (44), (45), (46), (47), (48), (49), (50), (51), (52), (53), (54), (55), (56), (57), (58), (59), (60), (61), (62), (63);
INSERT INTO outbox_meta (lanes, producer_id, revision, compatible_revision) VALUES (64, right(replace(gen_random_uuid()::text, '-', ''), 16), 1, 1);
-- Upgrades the outbox from format 1 to format 2. outbox_append refuses a payload above 16 MiB, and its errors
-- quote only the start of a long name.
--
-- Replacing a function resets its search path, so one statement also binds it to this outbox again.
DO $$ BEGIN
CREATE OR REPLACE FUNCTION outbox_append(aggregate_type text, aggregate_id text, event_type text,
                                         schema_version integer, payload jsonb, headers jsonb DEFAULT '{}')
RETURNS uuid LANGUAGE plpgsql AS $function$
DECLARE
  library_headers CONSTANT text[] COLLATE "C" :=
    ARRAY['correlationid', 'causationid', 'traceparent', 'tracestate', 'compatibleversion', 'outbox-tenant'];
  attributes CONSTANT text[] COLLATE "C" :=
    ARRAY['specversion', 'id', 'source', 'type', 'subject', 'time', 'datacontenttype', 'dataschema', 'data',
          'aggregatetype', 'producerid', 'sequencename', 'sequenceid', 'sequence', 'schemaversion', 'headers'];
  payload_bytes CONSTANT integer := octet_length(payload::text);
  original text COLLATE "default";
  key_id text;
  problem text;
  header text COLLATE "C";
  header_value text COLLATE "C";
  value_bytes integer;
  custom_count integer := 0;
  custom_bytes integer := 0;
  meta record;
  next_sequence bigint;
  key_producer text;
  appended_at timestamptz;
  micros bigint;
  new_id uuid;
  digest bytea;
BEGIN
  SELECT a.sequence_name INTO original FROM outbox_aggregates a
  WHERE a.aggregate_type = outbox_append.aggregate_type COLLATE "default";
  problem := CASE
    WHEN num_nulls(aggregate_type, aggregate_id, event_type, schema_version, payload, headers) > 0 THEN
      'arguments must not be null'
    WHEN original IS NULL THEN
      format('aggregate type %L is not declared; call outbox_runtime::migrate in the Rust service that defines it, '
             'or outbox_declare_aggregate', left(aggregate_type, 128))
    WHEN length(aggregate_id) > 255 THEN 'aggregate_id is longer than 255 characters'
    WHEN length(replace(replace(headers ->> 'outbox-tenant', '~', '~0'), '/', '~1')) + length(aggregate_id) > 254 THEN
      'the tenant and aggregate_id are longer than 254 characters'
    WHEN length(event_type) > 128 OR event_type COLLATE "C" !~ '^[A-Za-z][A-Za-z0-9._-]*$' THEN
      'event_type must start with a letter and have at most 128 ASCII letters, digits, ".", "_" or "-"'
    WHEN event_type COLLATE "C" LIKE 'outbox.%' THEN 'the event_type prefix "outbox." is reserved'
    WHEN schema_version NOT BETWEEN 1 AND 65535 THEN 'schema_version must be between 1 and 65535'
    WHEN payload_bytes > 16 * 1024 * 1024 THEN
      'payload exceeds 16 MiB of JSON; store the data elsewhere and put a reference in the event'
    WHEN jsonb_typeof(payload) <> 'object' THEN 'payload must be a JSON object'
    WHEN jsonb_path_exists(payload, 'strict $.**{100} ? (@.type() == "object" || @.type() == "array")') THEN
      'payload is nested deeper than 100 levels'
    WHEN jsonb_path_exists(payload, 'strict $.** ? (@ > 1.7976931348623157e308 || @ < -1.7976931348623157e308)') THEN
      'payload contains a number outside the range of a 64-bit float; send it as a string'
    -- serde_json does not parse an object with one of these keys as an object.
    WHEN jsonb_path_exists(payload, 'strict $.**."$serde_json::private::RawValue"')
      OR jsonb_path_exists(payload, 'strict $.**."$serde_json::private::Number"') THEN
      'payload contains a reserved key that starts with "$serde_json::private::"'
    WHEN jsonb_typeof(headers) <> 'object' THEN 'headers must be a JSON object'
    -- All names of a renamed aggregate lead to the same sequences.
    WHEN headers ->> 'outbox-tenant' IS NULL AND EXISTS (
      SELECT FROM outbox_aggregates a
      WHERE a.requires_tenant AND a.sequence_name = original
        AND (original NOT LIKE 'outbox.shared.%' OR a.aggregate_type = outbox_append.aggregate_type COLLATE "default")
    ) THEN format('aggregate type %L requires a tenant; set the header outbox-tenant', aggregate_type)
  END;
  IF problem IS NULL AND headers <> '{}' THEN
    FOR header, header_value IN SELECT * FROM jsonb_each_text(headers) LOOP
      value_bytes := octet_length(convert_to(header_value, 'UTF8'));
      IF header <> ALL (library_headers) THEN
        custom_count := custom_count + 1;
        custom_bytes := custom_bytes + length(header) + value_bytes;
      END IF;
      problem := CASE
        WHEN length(header) > 64 OR header !~ '^[A-Za-z0-9._-]+$' THEN
          format('header name %L must have 1 to 64 ASCII letters, digits, ".", "_" or "-"', left(header, 128))
        WHEN header <> ALL (library_headers)
          AND (lower(header) = ANY (attributes || library_headers) OR lower(header) LIKE 'outbox-%') THEN
          format('header name %L is reserved', header)
        WHEN jsonb_typeof(headers -> header) <> 'string' THEN format('value of header %L must be a string', header)
        WHEN value_bytes > 1024 THEN format('value of header %L is longer than 1024 bytes', header)
        WHEN custom_count > 32 OR custom_bytes > 4096 THEN 'custom headers exceed the limit of 32 or 4096 bytes'
        WHEN header = 'compatibleversion'
          AND (substring(header_value FROM '^[1-9][0-9]{0,4}$')::integer < schema_version) IS NOT TRUE THEN
          'header compatibleversion must be a version below schema_version'
      END;
      EXIT WHEN problem IS NOT NULL;
    END LOOP;
  END IF;
  IF problem IS NOT NULL THEN
    RAISE invalid_parameter_value USING MESSAGE = format('cannot append event %L: %s', left(event_type, 128), problem);
  END IF;
  -- Other encodings can store text that the relay's UTF-8 connection cannot read.
  IF getdatabaseencoding() <> 'UTF8' THEN
    PERFORM convert_to(payload::text, 'UTF8');
  END IF;

  SELECT m.producer_id, m.lanes INTO meta FROM outbox_meta m;
  IF NOT FOUND THEN
    RAISE object_not_in_prerequisite_state USING
      MESSAGE = 'cannot append event: outbox_meta is empty; finish the migration and retry the transaction';
  END IF;
  key_id := CASE WHEN original LIKE 'outbox.shared.%' THEN 'all'
                 ELSE concat_ws('/', replace(replace(headers ->> 'outbox-tenant', '~', '~0'), '/', '~1'),
                                aggregate_id) END;
  -- This row stays locked until the transaction ends, as it does after a save.
  INSERT INTO outbox_sequences AS s (sequence_name, sequence_id, last_sequence, producer_id)
  VALUES (original, key_id, 1, meta.producer_id)
  ON CONFLICT (sequence_name, sequence_id) DO UPDATE SET last_sequence = s.last_sequence + 1
  RETURNING s.last_sequence, s.producer_id INTO next_sequence, key_producer;

  -- A UUIDv7 with a sub-millisecond fraction (RFC 9562, section 6.2).
  appended_at := clock_timestamp();
  micros := extract(epoch FROM appended_at) * 1000000;
  new_id := encode(int8send(micros / 1000 * 65536 + 7 * 4096 + micros % 1000 * 4096 / 1000)
                   || substr(uuid_send(gen_random_uuid()), 9), 'hex');
  INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version,
                             payload, headers, occurred_at, producer_id, sequence_name, sequence_id, size_bytes)
  VALUES (new_id, aggregate_type, aggregate_id, next_sequence, event_type, schema_version,
          payload, headers, appended_at, key_producer, original, key_id,
          payload_bytes + octet_length(headers::text));

  -- Must match outbox_runtime::lane_of.
  digest := sha256(convert_to(original, 'UTF8') || decode('00', 'hex') || convert_to(key_id, 'UTF8'));
  INSERT INTO outbox_pending (lane, event_id)
  VALUES ((get_byte(digest, 0) * 65536 + get_byte(digest, 1) * 256 + get_byte(digest, 2)) % meta.lanes, new_id);
  RETURN new_id;
END $function$;
EXECUTE format('ALTER FUNCTION outbox_append(text, text, text, integer, jsonb, jsonb) SET search_path = %I, pg_temp',
               current_schema());
END $$;
UPDATE outbox_meta SET revision = 2, compatible_revision = 1 WHERE revision = 2 - 1;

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

INSERT INTO outbox_consumer_meta (inbox_id, revision, compatible_revision) VALUES (right(replace(gen_random_uuid()::text, '-', ''), 16), 1, 1);
UPDATE outbox_consumer_meta SET revision = 2, compatible_revision = 1 WHERE revision = 2 - 1;
