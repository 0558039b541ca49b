-- Upgrades the inbox from format 0 to format 1. Stop every process of format 0 first.
ALTER TABLE consumer_positions ADD COLUMN failing_since INTEGER;
ALTER TABLE consumer_instances ADD COLUMN quiet_until INTEGER;

ALTER TABLE consumer_processed RENAME TO outbox_consumer_processed;
ALTER TABLE consumer_positions RENAME TO outbox_consumer_positions;
ALTER TABLE consumer_parked RENAME TO outbox_consumer_parked;
ALTER TABLE consumer_registry RENAME TO outbox_consumer_registry;
ALTER TABLE consumer_generations RENAME TO outbox_consumer_generations;
ALTER TABLE consumer_tables RENAME TO outbox_consumer_tables;
ALTER TABLE consumer_documents RENAME TO outbox_consumer_documents;
ALTER TABLE consumer_repairs RENAME TO outbox_consumer_repairs;
ALTER TABLE consumer_instances RENAME TO outbox_consumer_instances;
ALTER TABLE consumer_erasures RENAME TO outbox_consumer_erasures;
ALTER TABLE consumer_omissions RENAME TO outbox_consumer_omissions;
ALTER TABLE consumer_attempts RENAME TO outbox_consumer_attempts;
ALTER TABLE consumer_effects RENAME TO outbox_consumer_effects;
ALTER TABLE consumer_saga_definitions RENAME TO outbox_consumer_saga_definitions;
ALTER TABLE consumer_sagas RENAME TO outbox_consumer_sagas;
ALTER TABLE consumer_saga_keys RENAME TO outbox_consumer_saga_keys;
ALTER TABLE consumer_saga_buffer RENAME TO outbox_consumer_saga_buffer;
ALTER TABLE consumer_meta RENAME TO outbox_consumer_meta;

-- SQLite cannot rename an index.
DROP INDEX IF EXISTS consumer_processed_age;
CREATE INDEX outbox_consumer_processed_age ON outbox_consumer_processed (consumer_name, processed_at);
DROP INDEX IF EXISTS consumer_processed_unhandled;
CREATE INDEX outbox_consumer_processed_unhandled ON outbox_consumer_processed (consumer_name, unhandled_type)
  WHERE unhandled_type IS NOT NULL;
DROP INDEX IF EXISTS consumer_parked_order;
CREATE INDEX outbox_consumer_parked_order
  ON outbox_consumer_parked (consumer_name, ordering_key, aggregate_sequence);
DROP INDEX IF EXISTS consumer_parked_replies;
CREATE INDEX outbox_consumer_parked_replies ON outbox_consumer_parked (event_type, reply_to);
DROP INDEX IF EXISTS consumer_parked_due;
CREATE INDEX outbox_consumer_parked_due ON outbox_consumer_parked (consumer_name, retry_at) WHERE retry_at IS NOT NULL;
DROP INDEX IF EXISTS consumer_parked_declined;
CREATE INDEX outbox_consumer_parked_declined ON outbox_consumer_parked (consumer_name, declined_by)
  WHERE declined_by IS NOT NULL;
DROP INDEX IF EXISTS consumer_parked_heads;
CREATE INDEX outbox_consumer_parked_heads ON outbox_consumer_parked (consumer_name, reason, since)
  WHERE reason <> 'behind_parked';
DROP INDEX IF EXISTS consumer_documents_due;
CREATE INDEX outbox_consumer_documents_due ON outbox_consumer_documents (consumer_name, is_retry, due_at)
  WHERE due_at IS NOT NULL;
DROP INDEX IF EXISTS consumer_documents_stale;
CREATE INDEX outbox_consumer_documents_stale ON outbox_consumer_documents (consumer_name, stale_since)
  WHERE stale_since IS NOT NULL;
DROP INDEX IF EXISTS consumer_repairs_aggregate;
CREATE INDEX outbox_consumer_repairs_aggregate ON outbox_consumer_repairs (aggregate_key);
DROP INDEX IF EXISTS consumer_repairs_event;
CREATE INDEX outbox_consumer_repairs_event ON outbox_consumer_repairs (consumer_name, event_id);
DROP INDEX IF EXISTS consumer_erasures_aggregate;
CREATE INDEX outbox_consumer_erasures_aggregate ON outbox_consumer_erasures (aggregate_key);
DROP INDEX IF EXISTS consumer_erasures_next_pass;
CREATE INDEX outbox_consumer_erasures_next_pass ON outbox_consumer_erasures (consumer_name, next_pass_at)
  WHERE next_pass_at IS NOT NULL;
DROP INDEX IF EXISTS consumer_omissions_aggregate;
CREATE INDEX outbox_consumer_omissions_aggregate ON outbox_consumer_omissions (aggregate_key);
DROP INDEX IF EXISTS consumer_attempts_aggregate;
CREATE INDEX outbox_consumer_attempts_aggregate ON outbox_consumer_attempts (aggregate_key, consumer_name);
DROP INDEX IF EXISTS consumer_attempts_expiry;
CREATE INDEX outbox_consumer_attempts_expiry ON outbox_consumer_attempts (consumer_name, expires_at);
DROP INDEX IF EXISTS consumer_effects_aggregate;
CREATE INDEX outbox_consumer_effects_aggregate ON outbox_consumer_effects (aggregate_key);
DROP INDEX IF EXISTS consumer_sagas_due;
CREATE INDEX outbox_consumer_sagas_due ON outbox_consumer_sagas (deadline) WHERE deadline IS NOT NULL;
DROP INDEX IF EXISTS consumer_sagas_stuck;
CREATE INDEX outbox_consumer_sagas_stuck ON outbox_consumer_sagas (stuck_since) WHERE stuck_since IS NOT NULL;
DROP INDEX IF EXISTS consumer_sagas_finished;
CREATE INDEX outbox_consumer_sagas_finished ON outbox_consumer_sagas (finished_at) WHERE finished_at IS NOT NULL;
DROP INDEX IF EXISTS consumer_saga_buffer_due;
CREATE INDEX outbox_consumer_saga_buffer_due ON outbox_consumer_saga_buffer (deadline);
DROP INDEX IF EXISTS consumer_saga_buffer_aggregate;
CREATE INDEX outbox_consumer_saga_buffer_aggregate ON outbox_consumer_saga_buffer (aggregate_key);

-- A build of format 0 would create an empty inbox and repeat its work. It refuses the revision of this view instead.
CREATE VIEW consumer_meta AS
SELECT true AS only_row, '' AS inbox_id, false AS is_copy, 2 AS revision, 2 AS compatible_revision, true AS is_upgraded;
