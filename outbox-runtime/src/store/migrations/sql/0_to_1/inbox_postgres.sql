-- Upgrades the inbox from format 0 to format 1. Stop every process of format 0 first.
ALTER TABLE consumer_positions ADD COLUMN IF NOT EXISTS failing_since timestamptz;
ALTER TABLE consumer_instances ADD COLUMN IF NOT EXISTS quiet_until timestamptz;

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

ALTER INDEX IF EXISTS consumer_processed_pkey RENAME TO outbox_consumer_processed_pkey;
ALTER INDEX IF EXISTS consumer_positions_pkey RENAME TO outbox_consumer_positions_pkey;
ALTER INDEX IF EXISTS consumer_parked_pkey RENAME TO outbox_consumer_parked_pkey;
ALTER INDEX IF EXISTS consumer_registry_pkey RENAME TO outbox_consumer_registry_pkey;
ALTER INDEX IF EXISTS consumer_generations_pkey RENAME TO outbox_consumer_generations_pkey;
ALTER INDEX IF EXISTS consumer_tables_pkey RENAME TO outbox_consumer_tables_pkey;
ALTER INDEX IF EXISTS consumer_documents_pkey RENAME TO outbox_consumer_documents_pkey;
ALTER INDEX IF EXISTS consumer_repairs_pkey RENAME TO outbox_consumer_repairs_pkey;
ALTER INDEX IF EXISTS consumer_instances_pkey RENAME TO outbox_consumer_instances_pkey;
ALTER INDEX IF EXISTS consumer_erasures_pkey RENAME TO outbox_consumer_erasures_pkey;
ALTER INDEX IF EXISTS consumer_omissions_pkey RENAME TO outbox_consumer_omissions_pkey;
ALTER INDEX IF EXISTS consumer_attempts_pkey RENAME TO outbox_consumer_attempts_pkey;
ALTER INDEX IF EXISTS consumer_effects_pkey RENAME TO outbox_consumer_effects_pkey;
ALTER INDEX IF EXISTS consumer_saga_definitions_pkey RENAME TO outbox_consumer_saga_definitions_pkey;
ALTER INDEX IF EXISTS consumer_sagas_pkey RENAME TO outbox_consumer_sagas_pkey;
ALTER INDEX IF EXISTS consumer_saga_keys_pkey RENAME TO outbox_consumer_saga_keys_pkey;
ALTER INDEX IF EXISTS consumer_saga_buffer_pkey RENAME TO outbox_consumer_saga_buffer_pkey;
ALTER INDEX IF EXISTS consumer_meta_pkey RENAME TO outbox_consumer_meta_pkey;
ALTER INDEX IF EXISTS consumer_processed_age RENAME TO outbox_consumer_processed_age;
ALTER INDEX IF EXISTS consumer_processed_unhandled RENAME TO outbox_consumer_processed_unhandled;
ALTER INDEX IF EXISTS consumer_parked_order RENAME TO outbox_consumer_parked_order;
ALTER INDEX IF EXISTS consumer_parked_replies RENAME TO outbox_consumer_parked_replies;
ALTER INDEX IF EXISTS consumer_parked_due RENAME TO outbox_consumer_parked_due;
ALTER INDEX IF EXISTS consumer_parked_declined RENAME TO outbox_consumer_parked_declined;
ALTER INDEX IF EXISTS consumer_parked_heads RENAME TO outbox_consumer_parked_heads;
ALTER INDEX IF EXISTS consumer_documents_due RENAME TO outbox_consumer_documents_due;
ALTER INDEX IF EXISTS consumer_documents_stale RENAME TO outbox_consumer_documents_stale;
ALTER INDEX IF EXISTS consumer_repairs_aggregate RENAME TO outbox_consumer_repairs_aggregate;
ALTER INDEX IF EXISTS consumer_repairs_event RENAME TO outbox_consumer_repairs_event;
ALTER INDEX IF EXISTS consumer_erasures_aggregate RENAME TO outbox_consumer_erasures_aggregate;
ALTER INDEX IF EXISTS consumer_erasures_next_pass RENAME TO outbox_consumer_erasures_next_pass;
ALTER INDEX IF EXISTS consumer_omissions_aggregate RENAME TO outbox_consumer_omissions_aggregate;
ALTER INDEX IF EXISTS consumer_attempts_aggregate RENAME TO outbox_consumer_attempts_aggregate;
ALTER INDEX IF EXISTS consumer_attempts_expiry RENAME TO outbox_consumer_attempts_expiry;
ALTER INDEX IF EXISTS consumer_effects_aggregate RENAME TO outbox_consumer_effects_aggregate;
ALTER INDEX IF EXISTS consumer_sagas_due RENAME TO outbox_consumer_sagas_due;
ALTER INDEX IF EXISTS consumer_sagas_stuck RENAME TO outbox_consumer_sagas_stuck;
ALTER INDEX IF EXISTS consumer_sagas_finished RENAME TO outbox_consumer_sagas_finished;
ALTER INDEX IF EXISTS consumer_saga_buffer_due RENAME TO outbox_consumer_saga_buffer_due;
ALTER INDEX IF EXISTS consumer_saga_buffer_aggregate RENAME TO outbox_consumer_saga_buffer_aggregate;

ALTER TABLE outbox_consumer_meta
  RENAME CONSTRAINT consumer_meta_only_row_check TO outbox_consumer_meta_only_row_check;
ALTER TABLE outbox_consumer_parked
  RENAME CONSTRAINT consumer_parked_reason_check TO outbox_consumer_parked_reason_check;
ALTER TABLE outbox_consumer_effects
  RENAME CONSTRAINT consumer_effects_state_check TO outbox_consumer_effects_state_check;
ALTER TABLE outbox_consumer_sagas
  RENAME CONSTRAINT consumer_sagas_phase_check TO outbox_consumer_sagas_phase_check;

-- A build of format 0 would create an empty inbox and repeat its work. It refuses the revision of this view instead.
CREATE VIEW consumer_meta AS
SELECT true AS only_row, '' AS inbox_id, false AS is_copy, 2 AS revision, 2 AS compatible_revision, true AS is_upgraded;
