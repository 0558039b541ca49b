-- How long the live relays want the log to be kept; NULL: no opinion, 0: not at all.
ALTER TABLE outbox_relays ADD COLUMN retention_ms INTEGER;
-- Work that one relay does for all.
CREATE TABLE outbox_cleanup_leases (
  duty TEXT PRIMARY KEY NOT NULL,
  owner TEXT,
  until INTEGER,
  next_due INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000),
  fence INTEGER NOT NULL DEFAULT 0
);
