-- The database roles of outbox and their grants, for PostgreSQL, MySQL and MariaDB. The guide's chapter "Database
-- privileges" explains them, and tests/suites/integration/admin/roles.rs runs them.
--
-- Do not run this whole file. Copy the first section, and the later ones for the features that you use. A paragraph
-- that starts with "Only" is optional. Run your copy as an administrator after the migrations, and repeat its grants
-- after each upgrade.

-- ## Creating the roles

CREATE ROLE outbox_writer;
CREATE ROLE outbox_eraser;
CREATE ROLE outbox_relay;
CREATE ROLE outbox_consumer;
CREATE ROLE outbox_operator;

-- ### Outbox tables
--
-- Run these in the producer's database.

GRANT SELECT ON outbox_meta TO outbox_writer;
GRANT SELECT, INSERT, UPDATE (requires_tenant) ON outbox_aggregates TO outbox_writer;
GRANT SELECT, INSERT, UPDATE ON outbox_sequences TO outbox_writer;
GRANT SELECT (event_id, aggregate_sequence), INSERT ON outbox_events TO outbox_writer;
GRANT INSERT ON outbox_pending TO outbox_writer;
-- Deleting an aggregate also uses this table.
GRANT SELECT (owner, aggregate_key, name), INSERT, UPDATE, DELETE ON outbox_timers TO outbox_writer;

-- Only for `timers_for`, `copy_sequence` and aggregates with `tenant = false`:
GRANT SELECT (timer_id, aggregate_type, aggregate_id, event_type, due_at) ON outbox_timers TO outbox_writer;

-- Only with `MigrateOptions::outbox_name`, which is not checked without this grant:
GRANT SELECT ON outbox_owner TO outbox_writer;

-- Only for `transact_once`:
GRANT SELECT, INSERT, UPDATE ON outbox_idempotency_keys TO outbox_writer;

-- Erasing a saga also needs `outbox_consumer`, with its grants for sagas.
GRANT SELECT, UPDATE (payload, headers, size_bytes) ON outbox_events TO outbox_eraser;
GRANT SELECT, UPDATE (timer_id, payload, headers, last_error) ON outbox_timers TO outbox_eraser;
GRANT SELECT, UPDATE (payload, reason) ON outbox_repairs TO outbox_eraser;
GRANT SELECT, UPDATE (last_error, error_group) ON outbox_holds TO outbox_eraser;
GRANT SELECT, INSERT, UPDATE (reason) ON outbox_audit TO outbox_eraser;

GRANT SELECT ON outbox_meta TO outbox_relay;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_relays TO outbox_relay;
GRANT SELECT, INSERT, UPDATE ON outbox_owner TO outbox_relay;
GRANT SELECT, UPDATE ON outbox_lanes TO outbox_relay;
GRANT SELECT, UPDATE (fire_at, last_error), DELETE ON outbox_timers TO outbox_relay;
-- Firing a timer appends an event.
GRANT SELECT, INSERT ON outbox_events TO outbox_relay;
GRANT SELECT, INSERT, UPDATE ON outbox_sequences TO outbox_relay;
GRANT SELECT, INSERT, UPDATE (held), DELETE ON outbox_pending TO outbox_relay;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_holds TO outbox_relay;
GRANT SELECT ON outbox_repairs TO outbox_relay;
GRANT SELECT ON outbox_local_types TO outbox_relay;
GRANT SELECT ON outbox_subscriptions TO outbox_relay;
GRANT SELECT ON outbox_feed TO outbox_relay;
GRANT SELECT ON outbox_fanout TO outbox_relay;
GRANT SELECT ON outbox_retentions TO outbox_relay;
GRANT SELECT, INSERT, UPDATE ON outbox_published TO outbox_relay;
-- These show whether a response of `transact_once` precedes an erasure.
GRANT SELECT (kind, repaired_at) ON outbox_audit TO outbox_relay;
GRANT SELECT (recorded_at) ON outbox_idempotency_keys TO outbox_relay;

-- Only with both `transact_once` and erasures:
GRANT SELECT (idempotency_key, response), UPDATE (response) ON outbox_idempotency_keys TO outbox_relay;
GRANT SELECT (fingerprint), UPDATE (fingerprint) ON outbox_idempotency_keys TO outbox_relay;

-- Only with `retention`:
GRANT SELECT, INSERT, UPDATE ON outbox_cleanup_leases TO outbox_relay;
GRANT INSERT, UPDATE ON outbox_retentions TO outbox_relay;
GRANT SELECT ON outbox_subscribers TO outbox_relay;
GRANT DELETE ON outbox_published TO outbox_relay;
GRANT SELECT, INSERT, UPDATE ON outbox_expired TO outbox_relay;
GRANT DELETE ON outbox_events TO outbox_relay;
GRANT DELETE ON outbox_repairs TO outbox_relay;

GRANT SELECT ON outbox_meta TO outbox_operator;
GRANT SELECT ON outbox_status TO outbox_operator;
GRANT SELECT ON outbox_aggregates TO outbox_operator;
GRANT SELECT ON outbox_local_types TO outbox_operator;
GRANT SELECT ON outbox_sequences TO outbox_operator;
GRANT SELECT ON outbox_events TO outbox_operator;
GRANT SELECT ON outbox_pending TO outbox_operator;
GRANT SELECT, UPDATE (due_at, fire_at), DELETE ON outbox_timers TO outbox_operator;
GRANT SELECT ON outbox_published TO outbox_operator;
GRANT SELECT ON outbox_expired TO outbox_operator;
GRANT SELECT ON outbox_lanes TO outbox_operator;
GRANT SELECT ON outbox_relays TO outbox_operator;
GRANT SELECT ON outbox_subscriptions TO outbox_operator;
GRANT SELECT ON outbox_subscribers TO outbox_operator;
GRANT SELECT ON outbox_feed TO outbox_operator;
GRANT SELECT ON outbox_fanout TO outbox_operator;
GRANT SELECT, UPDATE ON outbox_holds TO outbox_operator;
GRANT SELECT, INSERT, UPDATE ON outbox_repairs TO outbox_operator;
GRANT SELECT, INSERT ON outbox_audit TO outbox_operator;
GRANT SELECT (recorded_at) ON outbox_idempotency_keys TO outbox_operator;

-- Only with both `transact_once` and erasures:
GRANT SELECT (fingerprint, response) ON outbox_idempotency_keys TO outbox_operator;

-- Only for manual cleanup (`outbox cleanup`, `admin::delete_expired_idempotency_keys`):
GRANT SELECT, INSERT, UPDATE ON outbox_cleanup_leases TO outbox_operator;
GRANT SELECT ON outbox_retentions TO outbox_operator;
GRANT INSERT, UPDATE ON outbox_expired TO outbox_operator;
GRANT DELETE ON outbox_events TO outbox_operator;
GRANT DELETE ON outbox_repairs TO outbox_operator;
GRANT DELETE ON outbox_published TO outbox_operator;
GRANT SELECT (idempotency_key), DELETE ON outbox_idempotency_keys TO outbox_operator;

-- ### Inbox tables
--
-- Run these in each consumer's database.

GRANT SELECT ON outbox_consumer_meta TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_processed TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_positions TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_consumer_parked TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_registry TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_consumer_instances TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_erasures TO outbox_consumer;
GRANT SELECT, INSERT ON outbox_consumer_omissions TO outbox_consumer;
-- An erasure clears the copies in these tables.
GRANT SELECT, UPDATE (original, replacement, reason) ON outbox_consumer_repairs TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_consumer_attempts TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_consumer_effects TO outbox_consumer;
GRANT SELECT ON outbox_consumer_saga_buffer TO outbox_consumer;

-- Only with projections:
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_generations TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_consumer_tables TO outbox_consumer;
GRANT DELETE ON outbox_consumer_positions TO outbox_consumer;
GRANT DELETE ON outbox_consumer_processed TO outbox_consumer;
GRANT DELETE ON outbox_consumer_omissions TO outbox_consumer;

-- Only with indexes:
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_consumer_documents TO outbox_consumer;

-- Only with `inbox_retention`, or a retention that the consumer inherits:
GRANT DELETE ON outbox_consumer_processed TO outbox_consumer;

-- Only with sagas (DELETE is for `SagaBuilder::retention`):
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_consumer_sagas TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_saga_definitions TO outbox_consumer;

-- Only with sagas that wait for outside events:
GRANT INSERT, UPDATE, DELETE ON outbox_consumer_saga_buffer TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_saga_keys TO outbox_consumer;

-- If the outbox is in this database, cleanup finds the projections here and keeps their events. MySQL and MariaDB
-- would report no error without these grants.
GRANT SELECT ON outbox_consumer_registry TO outbox_relay;
GRANT SELECT ON outbox_consumer_instances TO outbox_relay;

GRANT SELECT ON outbox_consumer_meta TO outbox_operator;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_processed TO outbox_operator;
GRANT SELECT, INSERT, UPDATE ON outbox_consumer_positions TO outbox_operator;
GRANT SELECT, UPDATE, DELETE ON outbox_consumer_parked TO outbox_operator;
GRANT SELECT, UPDATE ON outbox_consumer_registry TO outbox_operator;
GRANT SELECT, UPDATE (heartbeat_at, expires_at, quiet_until), DELETE ON outbox_consumer_instances TO outbox_operator;
GRANT SELECT, DELETE ON outbox_consumer_tables TO outbox_operator;
GRANT SELECT ON outbox_consumer_erasures TO outbox_operator;
GRANT SELECT ON outbox_consumer_omissions TO outbox_operator;
GRANT SELECT ON outbox_consumer_documents TO outbox_operator;
GRANT SELECT ON outbox_consumer_saga_buffer TO outbox_operator;
-- Removing a consumer clears the copies in these tables.
GRANT SELECT, DELETE ON outbox_consumer_attempts TO outbox_operator;
GRANT SELECT, INSERT, UPDATE (original, replacement, reason) ON outbox_consumer_repairs TO outbox_operator;
GRANT SELECT (consumer_name), UPDATE (response, last_error) ON outbox_consumer_effects TO outbox_operator;

-- Only for `consumers remove --delete-inbox`:
GRANT DELETE ON outbox_consumer_processed TO outbox_operator;
GRANT DELETE ON outbox_consumer_positions TO outbox_operator;
GRANT DELETE ON outbox_consumer_omissions TO outbox_operator;
GRANT DELETE ON outbox_consumer_registry TO outbox_operator;
GRANT SELECT, DELETE ON outbox_consumer_generations TO outbox_operator;
GRANT DELETE ON outbox_consumer_documents TO outbox_operator;
GRANT DELETE ON outbox_consumer_effects TO outbox_operator;

-- Only with sagas:
GRANT SELECT, UPDATE ON outbox_consumer_sagas TO outbox_operator;
GRANT UPDATE (deadline) ON outbox_consumer_saga_buffer TO outbox_operator;

-- ## Reading history
--
-- For an aggregate's `history`. These grants let writers read every stored payload.

GRANT SELECT ON outbox_events TO outbox_writer;
GRANT SELECT ON outbox_repairs TO outbox_writer;
GRANT SELECT ON outbox_sequences TO outbox_writer;

-- ## Reading a log
--
-- A consumer or projection needs these grants in each database that it passes to `outbox`, and an index needs them in
-- its own. A `Service` also uses them to find older events when a new consumer has no start. They let consumers read
-- all events.
--
-- With any transport, a consumer inherits a retention only if it can read `outbox_meta`, `outbox_relays` and
-- `outbox_retentions`, as `outbox_relay` can.

GRANT SELECT ON outbox_meta TO outbox_consumer;
GRANT SELECT ON outbox_events TO outbox_consumer;
GRANT SELECT ON outbox_pending TO outbox_consumer;
GRANT SELECT ON outbox_repairs TO outbox_consumer;
GRANT SELECT ON outbox_local_types TO outbox_consumer;
GRANT SELECT ON outbox_expired TO outbox_consumer;

-- Only for rebuilds, and so that a new consumer can ignore the expired events of other aggregates:
GRANT SELECT ON outbox_sequences TO outbox_consumer;

-- ## Database transport
--
-- Run these in the producer's database, together with "Reading a log". Consumers publish events from the queue to the
-- feed, so these grants let each of them withhold or repeat events for all others.

GRANT UPDATE (in_feed), DELETE ON outbox_pending TO outbox_consumer;
GRANT SELECT ON outbox_fanout TO outbox_consumer;
GRANT SELECT, INSERT, DELETE ON outbox_feed TO outbox_consumer;
GRANT SELECT, INSERT ON outbox_feed_starts TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE ON outbox_subscriptions TO outbox_consumer;
GRANT SELECT, INSERT, UPDATE, DELETE ON outbox_subscribers TO outbox_consumer;
-- A new subscription checks that the outbox does not publish only to a broker.
GRANT SELECT ON outbox_relays TO outbox_consumer;
GRANT SELECT ON outbox_holds TO outbox_consumer;
GRANT SELECT ON outbox_owner TO outbox_consumer;
GRANT DELETE ON outbox_subscriptions TO outbox_operator;
-- Removing a consumer or its subscription asks a quiet instance for a heartbeat.
GRANT UPDATE (heartbeat_until, is_quiet) ON outbox_subscribers TO outbox_operator;

-- Only for replays, including those from the dashboard:
GRANT INSERT ON outbox_feed TO outbox_operator;

-- ## A relay with the feed
--
-- With `publish_to` or `beside_feed`, every relay also publishes events to the feed. Add these grants to those of
-- "Database transport" before you deploy that release. A consumer that switches to the broker needs the grants of
-- "Database transport" until it has caught up.

GRANT INSERT, UPDATE ON outbox_fanout TO outbox_relay;
GRANT UPDATE (in_feed) ON outbox_pending TO outbox_relay;
GRANT INSERT ON outbox_feed TO outbox_relay;
GRANT SELECT, INSERT ON outbox_feed_starts TO outbox_relay;

-- Only for `outbox retire`:
GRANT DELETE ON outbox_fanout TO outbox_operator;
GRANT UPDATE ON outbox_lanes TO outbox_operator;
GRANT SELECT, DELETE ON outbox_owner TO outbox_operator;
GRANT DELETE ON outbox_holds TO outbox_operator;
GRANT DELETE ON outbox_pending TO outbox_operator;

-- ## Local event types
--
-- Add these grants before you deploy the first local type. A relay or replay fails to start if it cannot record a new
-- type. `migrate` and a service without a relay log a warning.

GRANT SELECT, INSERT ON outbox_local_types TO outbox_writer;
GRANT INSERT ON outbox_local_types TO outbox_relay;

-- ## Secret fields
--
-- Add these grants and those of "Local event types" before you deploy the first secret, or the service fails to start.
-- They also let `outbox_relay` overwrite any other payload.

GRANT UPDATE (payload, headers, size_bytes) ON outbox_events TO outbox_relay;
GRANT UPDATE (payload) ON outbox_repairs TO outbox_relay;
GRANT SELECT, INSERT, UPDATE ON outbox_cleanup_leases TO outbox_relay;
-- `outbox doctor` finds the oldest secret here.
GRANT SELECT ON outbox_cleanup_leases TO outbox_operator;
-- In the consumer's database, so that a skip can clear the event's errors.
GRANT UPDATE (error) ON outbox_consumer_attempts TO outbox_operator;
GRANT SELECT (event_id) ON outbox_consumer_effects TO outbox_operator;

-- ## Verification
--
-- A service with `verify_every` needs these grants and those of "Reading a log", in each producer's database.
-- `outbox_operator` can verify consumers without them.

GRANT SELECT ON outbox_sequences TO outbox_consumer;
GRANT SELECT ON outbox_published TO outbox_consumer;
GRANT SELECT ON outbox_holds TO outbox_consumer;
GRANT SELECT ON outbox_subscriptions TO outbox_consumer;
GRANT SELECT ON outbox_feed TO outbox_consumer;
GRANT SELECT ON outbox_fanout TO outbox_consumer;
