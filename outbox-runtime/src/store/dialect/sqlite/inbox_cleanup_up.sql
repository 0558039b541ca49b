CREATE INDEX processed_events_age ON processed_events (consumer_name, processed_at);
-- Work that one run of a consumer does for all of its name.
CREATE TABLE consumer_cleanup_leases (
  duty TEXT PRIMARY KEY NOT NULL,
  owner TEXT,
  until INTEGER,
  next_due INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  fence INTEGER NOT NULL DEFAULT 0
);
