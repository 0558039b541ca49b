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
