-- Upgrades the outbox from format 0 to format 1. Stop every process of format 0 first.

-- Format 0 stored a tenant's idempotency key as `tenant/key`, which is also a valid key without a tenant. Such a key
-- gets a copy in the new form, so that a retried request finds its response in both cases.
INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint, response, recorded_at)
SELECT replace(replace(split_part(idempotency_key, '/', 1), '~1', '/'), '~0', '~')
         || chr(31) || substr(idempotency_key, strpos(idempotency_key, '/') + 1),
       fingerprint, response, recorded_at
FROM outbox_idempotency_keys WHERE strpos(idempotency_key, '/') > 0
ON CONFLICT DO NOTHING;

ALTER TABLE outbox_cleanup_leases ADD COLUMN IF NOT EXISTS warned_at timestamptz;
ALTER TABLE outbox_subscribers ADD COLUMN IF NOT EXISTS is_quiet boolean NOT NULL DEFAULT false;
