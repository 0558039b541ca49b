CREATE INDEX processed_events_age ON processed_events (consumer_name, processed_at, event_id);
-- Work that one run of a consumer does for all of its name.
CREATE TABLE consumer_cleanup_leases (
  duty text PRIMARY KEY,
  owner text,
  until timestamptz,
  next_due timestamptz NOT NULL DEFAULT clock_timestamp(),
  fence bigint NOT NULL DEFAULT 0
);
