CREATE TABLE outbox_idempotency_keys (
  idempotency_key TEXT PRIMARY KEY NOT NULL,
  fingerprint TEXT NOT NULL,
  -- NULL only inside the transaction that does the work.
  answer TEXT,
  recorded_at INTEGER NOT NULL DEFAULT (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) * 1000)
);
CREATE INDEX outbox_idempotency_keys_recorded ON outbox_idempotency_keys (recorded_at);
