-- How long the live relays want the log to be kept; NULL: no opinion, 0: not at all.
ALTER TABLE outbox_relays ADD COLUMN retention_ms bigint;
-- Work that one relay does for all.
CREATE TABLE outbox_cleanup_leases (
  duty text PRIMARY KEY,
  owner text,
  until timestamptz,
  next_due timestamptz NOT NULL DEFAULT clock_timestamp(),
  fence bigint NOT NULL DEFAULT 0
);
-- Rows that share an instant must have an order too, or a cursor would sort them all for each batch.
CREATE INDEX outbox_events_age ON outbox_events (recorded_at, event_id);
DROP INDEX outbox_events_recorded;
