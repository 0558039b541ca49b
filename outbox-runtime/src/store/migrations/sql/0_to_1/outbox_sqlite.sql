-- Upgrades the outbox from format 0 to format 1. Stop every process of format 0 first.

-- Format 0 stored a tenant's idempotency key as `tenant/key`, which is also a valid key without a tenant. Such a key
-- gets a copy in the new form, so that a retried request finds its response in both cases.
INSERT OR IGNORE INTO outbox_idempotency_keys (idempotency_key, fingerprint, response, recorded_at)
SELECT replace(replace(substr(idempotency_key, 1, instr(idempotency_key, '/') - 1), '~1', '/'), '~0', '~')
         || char(31) || substr(idempotency_key, instr(idempotency_key, '/') + 1),
       fingerprint, response, recorded_at
FROM outbox_idempotency_keys WHERE instr(idempotency_key, '/') > 0;

ALTER TABLE outbox_cleanup_leases ADD COLUMN warned_at INTEGER;
ALTER TABLE outbox_subscribers ADD COLUMN is_quiet INTEGER NOT NULL DEFAULT 0;
