-- A connection keeps the plan that it made while a table had a few rows, which is to read all of them. When many come then, it goes
-- on so until the next ANALYZE. A table is never taken for that small once it has some pages, so they are made here, and VACUUM
-- leaves them. Not for outbox_pending: relays have new plans made for that, and read it the quicker the smaller it is.
ALTER TABLE outbox_events SET (vacuum_truncate = false);
ALTER TABLE outbox_holds SET (vacuum_truncate = false);
ALTER TABLE outbox_repairs SET (vacuum_truncate = false);
ALTER TABLE outbox_published SET (vacuum_truncate = false);
ALTER TABLE outbox_idempotency_keys SET (vacuum_truncate = false);
-- The pages stay when the rows are taken back, which nobody has seen then, nor whoever reads the write-ahead log. Four fill a page.
SAVEPOINT room;
-- Looked up by lists of ids, which are taken to be ten.
INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, schema_version, payload, occurred_at)
SELECT gen_random_uuid(), '', '', n, repeat(' ', 1850), 1, '{}', clock_timestamp() FROM generate_series(1, 400) n;
-- One by one.
INSERT INTO outbox_holds (aggregate_type, aggregate_id, lane, event_id, aggregate_sequence, state, last_error)
SELECT '', n::text, 0, gen_random_uuid(), 1, 'retrying', repeat(' ', 1850) FROM generate_series(1, 100) n;
INSERT INTO outbox_repairs (event_id, kind, who, why)
SELECT gen_random_uuid(), 'skip', '', repeat(' ', 1850) FROM generate_series(1, 100);
INSERT INTO outbox_published (event_id, relay) SELECT gen_random_uuid(), repeat(' ', 1850) FROM generate_series(1, 100);
INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint) SELECT n::text, repeat(' ', 1850) FROM generate_series(1, 100) n;
ROLLBACK TO SAVEPOINT room;
RELEASE SAVEPOINT room;
