-- Upgrades the outbox from format 0 to format 1. Stop every process of format 0 first.

-- Format 0 stored a tenant's idempotency key as `tenant/key`, which is also a valid key without a tenant. Such a key
-- gets a copy in the new form, so that a retried request finds its response in both cases.
INSERT IGNORE INTO outbox_idempotency_keys (idempotency_key, fingerprint, response, recorded_at)
SELECT CONCAT(REPLACE(REPLACE(SUBSTRING_INDEX(idempotency_key, '/', 1), '~1', '/'), '~0', '~'),
              _utf8mb4 X'1F', SUBSTRING(idempotency_key, INSTR(idempotency_key, '/') + 1)),
       fingerprint, response, recorded_at
FROM outbox_idempotency_keys WHERE INSTR(idempotency_key, '/') > 0;

ALTER TABLE outbox_cleanup_leases ADD COLUMN warned_at datetime(6);
ALTER TABLE outbox_subscribers ADD COLUMN is_quiet boolean NOT NULL DEFAULT false;
