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
