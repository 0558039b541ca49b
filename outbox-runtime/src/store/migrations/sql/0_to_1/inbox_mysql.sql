-- Upgrades the inbox from format 0 to format 1. Stop every process of format 0 first.
ALTER TABLE consumer_positions ADD COLUMN failing_since datetime(6);
ALTER TABLE consumer_instances ADD COLUMN quiet_until datetime(6);

ALTER TABLE consumer_processed RENAME INDEX consumer_processed_age TO outbox_consumer_processed_age;
ALTER TABLE consumer_parked RENAME INDEX consumer_parked_order TO outbox_consumer_parked_order;
ALTER TABLE consumer_parked RENAME INDEX consumer_parked_replies TO outbox_consumer_parked_replies;
ALTER TABLE consumer_parked RENAME INDEX consumer_parked_due TO outbox_consumer_parked_due;
ALTER TABLE consumer_parked RENAME INDEX consumer_parked_declined TO outbox_consumer_parked_declined;
ALTER TABLE consumer_parked RENAME INDEX consumer_parked_heads TO outbox_consumer_parked_heads;
ALTER TABLE consumer_documents RENAME INDEX consumer_documents_due TO outbox_consumer_documents_due;
ALTER TABLE consumer_documents RENAME INDEX consumer_documents_stale TO outbox_consumer_documents_stale;
ALTER TABLE consumer_repairs RENAME INDEX consumer_repairs_event TO outbox_consumer_repairs_event;
ALTER TABLE consumer_repairs RENAME INDEX consumer_repairs_aggregate TO outbox_consumer_repairs_aggregate;
ALTER TABLE consumer_erasures RENAME INDEX consumer_erasures_aggregate TO outbox_consumer_erasures_aggregate;
ALTER TABLE consumer_erasures RENAME INDEX consumer_erasures_next_pass TO outbox_consumer_erasures_next_pass;
ALTER TABLE consumer_omissions RENAME INDEX consumer_omissions_aggregate TO outbox_consumer_omissions_aggregate;
ALTER TABLE consumer_attempts RENAME INDEX consumer_attempts_aggregate TO outbox_consumer_attempts_aggregate;
ALTER TABLE consumer_attempts RENAME INDEX consumer_attempts_expiry TO outbox_consumer_attempts_expiry;
ALTER TABLE consumer_effects RENAME INDEX consumer_effects_aggregate TO outbox_consumer_effects_aggregate;
ALTER TABLE consumer_sagas RENAME INDEX consumer_sagas_due TO outbox_consumer_sagas_due;
ALTER TABLE consumer_sagas RENAME INDEX consumer_sagas_stuck TO outbox_consumer_sagas_stuck;
ALTER TABLE consumer_sagas RENAME INDEX consumer_sagas_finished TO outbox_consumer_sagas_finished;
ALTER TABLE consumer_saga_buffer RENAME INDEX consumer_saga_buffer_due TO outbox_consumer_saga_buffer_due;
ALTER TABLE consumer_saga_buffer RENAME INDEX consumer_saga_buffer_aggregate TO outbox_consumer_saga_buffer_aggregate;

-- A build of format 0 would create an empty inbox and repeat its work. It refuses the revision of this view instead.
CREATE OR REPLACE SQL SECURITY INVOKER VIEW outbox_consumer_upgraded AS
SELECT true AS only_row, '' AS inbox_id, false AS is_copy, 2 AS revision, 2 AS compatible_revision, true AS is_upgraded;

-- One statement renames all tables atomically. Grants on single tables do not follow them.
RENAME TABLE
  consumer_processed TO outbox_consumer_processed,
  consumer_positions TO outbox_consumer_positions,
  consumer_parked TO outbox_consumer_parked,
  consumer_registry TO outbox_consumer_registry,
  consumer_generations TO outbox_consumer_generations,
  consumer_tables TO outbox_consumer_tables,
  consumer_documents TO outbox_consumer_documents,
  consumer_repairs TO outbox_consumer_repairs,
  consumer_instances TO outbox_consumer_instances,
  consumer_erasures TO outbox_consumer_erasures,
  consumer_omissions TO outbox_consumer_omissions,
  consumer_attempts TO outbox_consumer_attempts,
  consumer_effects TO outbox_consumer_effects,
  consumer_saga_definitions TO outbox_consumer_saga_definitions,
  consumer_sagas TO outbox_consumer_sagas,
  consumer_saga_keys TO outbox_consumer_saga_keys,
  consumer_saga_buffer TO outbox_consumer_saga_buffer,
  consumer_meta TO outbox_consumer_meta,
  outbox_consumer_upgraded TO consumer_meta;
