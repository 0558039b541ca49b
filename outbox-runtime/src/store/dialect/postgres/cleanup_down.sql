CREATE INDEX outbox_events_recorded ON outbox_events (recorded_at);
DROP INDEX outbox_events_age;
DROP TABLE outbox_cleanup_leases;
ALTER TABLE outbox_relays DROP COLUMN retention_ms;
