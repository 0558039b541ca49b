DROP TABLE IF EXISTS outbox_duties;
ALTER TABLE outbox_relays DROP COLUMN keeps_ms;
