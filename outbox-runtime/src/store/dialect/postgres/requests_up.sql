CREATE TABLE outbox_idempotency_keys (
  idempotency_key text PRIMARY KEY NOT NULL,
  fingerprint text NOT NULL,
  -- JSON as text: what comes back is what was given, to the last digit. NULL only inside the transaction that does the work.
  answer text,
  recorded_at timestamptz NOT NULL DEFAULT clock_timestamp()
);
CREATE INDEX outbox_idempotency_keys_recorded ON outbox_idempotency_keys (recorded_at);
