DROP TABLE outbox_cleanup_leases;
ALTER TABLE outbox_relays DROP COLUMN retention_ms;
