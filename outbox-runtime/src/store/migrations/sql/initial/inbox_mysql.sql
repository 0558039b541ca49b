-- Revision 1 of the inbox schema for MySQL and MariaDB.
--
-- Each DDL statement commits implicitly. An interrupted migration resumes by skipping the tables that exist and have
-- the library's comment, so indexes must be declared inside their tables.
--
-- Timestamps are UTC. UUIDs (lowercase) and JSON are stored as text. Text is compared byte by byte, including trailing
-- spaces. The two databases name that collation differently.

-- A single row, inserted when the rest of the migration has succeeded.
CREATE TABLE outbox_consumer_meta (
  only_row tinyint(1) PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  inbox_id varchar(64) NOT NULL,
  is_copy tinyint(1) NOT NULL DEFAULT 0,
  revision integer NOT NULL,
  -- The oldest revision whose builds can use these tables.
  compatible_revision integer NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The IDs of processed events, for deduplication.
CREATE TABLE outbox_consumer_processed (
  consumer_name varchar(255) NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  processed_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  -- Whether the event was discarded or replaced by a skip marker.
  skipped boolean NOT NULL DEFAULT false,
  -- Whether the event was passed without an attempt, because its schedule had a newer occurrence.
  superseded boolean NOT NULL DEFAULT false,
  -- The type of an event that had no handler or that an operator skipped, until it is applied or dismissed.
  unhandled_type varchar(128),
  PRIMARY KEY (consumer_name, event_id),
  -- InnoDB appends the primary key, so event_id breaks ties.
  KEY outbox_consumer_processed_age (consumer_name, processed_at)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Each consumer's position in each sequence. Keys have the form <producer ID>/<name>/<ID> and sort by byte.
CREATE TABLE outbox_consumer_positions (
  consumer_name varchar(255) NOT NULL,
  ordering_key varchar(385) NOT NULL,
  last_sequence bigint NOT NULL,
  -- The first number that the consumer owes, once it has decided where to join the sequence.
  first_sequence bigint,
  -- The latest occurred_at of the events that advanced the position, as Unix time. A reused number has a later one.
  latest_event_micros bigint NOT NULL DEFAULT 0,
  -- When an occurrence with Missed::Last first failed, unless one has succeeded since.
  failing_since datetime(6),
  PRIMARY KEY (consumer_name, ordering_key)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Events that were received but cannot be applied yet.
CREATE TABLE outbox_consumer_parked (
  consumer_name varchar(255) NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  ordering_key varchar(385) NOT NULL,
  aggregate_type varchar(64) NOT NULL,
  aggregate_id varchar(255) NOT NULL,
  aggregate_sequence bigint NOT NULL,
  envelope longtext NOT NULL,
  reason varchar(32) NOT NULL CHECK (reason IN
    ('newer_version', 'gap', 'failing', 'unavailable', 'quarantined', 'behind_parked', 'sequence_conflict')),
  attempt_count integer NOT NULL DEFAULT 0,
  retry_at datetime(6),
  -- The same for errors that differ only in IDs.
  error_group varchar(16),
  -- When the reason or error was last written. Keeps later failures out of a bulk skip.
  changed_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  last_error longtext,
  since datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  -- Whether the event is applied regardless of its aggregate's position.
  late boolean NOT NULL DEFAULT false,
  -- Copied from the envelope, so that a saga can find a parked reply before it times out.
  event_type varchar(128),
  reply_to varchar(36),
  -- Copied from the envelope: whether the event is an occurrence of a recurring event with Missed::Last.
  supersedable boolean NOT NULL DEFAULT false,
  -- A hash of the release that needs an upgrade for the event. The event is due for every other release.
  declined_by bigint,
  PRIMARY KEY (consumer_name, event_id),
  KEY outbox_consumer_parked_order (consumer_name, ordering_key, aggregate_sequence),
  KEY outbox_consumer_parked_replies (event_type, reply_to),
  KEY outbox_consumer_parked_due (consumer_name, retry_at),
  KEY outbox_consumer_parked_declined (consumer_name, declined_by),
  -- Finds the events that block an aggregate without scanning those queued behind them.
  KEY outbox_consumer_parked_heads (reason, consumer_name, since)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- One row per consumer or projection. Deliveries never lock it.
CREATE TABLE outbox_consumer_registry (
  consumer_name varchar(255) PRIMARY KEY NOT NULL,
  -- The latest name of a renamed consumer.
  alias varchar(255),
  -- JSON text with the kind, start, handled event types and catch-up progress.
  record longtext NOT NULL,
  paused_at datetime(6),
  -- A projection has applied every event that was committed before this time.
  applied_until datetime(6),
  -- The instance that reads the logs, or runs an index or a serial projection. Its heartbeat keeps this lease.
  reader_id char(36) CHARACTER SET ascii COLLATE ascii_bin,
  -- The latest version of an index's writes.
  index_version bigint NOT NULL DEFAULT 0,
  -- The lease and schedule of the inbox cleanup.
  owner varchar(255),
  lease_until datetime(6),
  next_due datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  fence bigint NOT NULL DEFAULT 0,
  -- Cleanup has deleted only inbox rows that are older than this. NULL if it has deleted none.
  expired_before datetime(6)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- One row per projection. A reset or takeover increments the generation, which every delivery checks.
CREATE TABLE outbox_consumer_generations (
  consumer_name varchar(255) PRIMARY KEY NOT NULL,
  generation bigint NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The projection that writes each declared table.
CREATE TABLE outbox_consumer_tables (
  table_name varchar(255) PRIMARY KEY NOT NULL,
  consumer_name varchar(255) NOT NULL,
  -- On PostgreSQL, shows that the table was dropped and created again.
  table_id bigint
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The documents that an index has to send.
CREATE TABLE outbox_consumer_documents (
  consumer_name varchar(255) NOT NULL,
  -- A hash of the document's ID, which is JSON text.
  document_key char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  document_id longtext NOT NULL,
  -- A random number that changes with each event of the document.
  mark bigint NOT NULL,
  -- The time of the oldest unsent change. NULL if there is none, or if the index has rejected the document.
  stale_since datetime(6),
  due_at datetime(6) NOT NULL,
  -- Whether it has failed since its last event.
  is_retry boolean NOT NULL DEFAULT false,
  attempt_count integer NOT NULL DEFAULT 0,
  last_error longtext,
  -- An erasure sends the document twice. The first call sets the time of the second.
  is_erased boolean NOT NULL DEFAULT false,
  repeat_at datetime(6),
  PRIMARY KEY (consumer_name, document_key),
  KEY outbox_consumer_documents_due (consumer_name, is_retry, due_at),
  KEY outbox_consumer_documents_stale (consumer_name, stale_since)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- History of repairs to parked events.
CREATE TABLE outbox_consumer_repairs (
  repair_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  consumer_name varchar(255) NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key varchar(640),
  aggregate_sequence bigint,
  kind varchar(16) NOT NULL,
  -- The envelope before a replacement, skip or accepted gap. Otherwise the saga's key or the filter of `retry_all`.
  original longtext NOT NULL,
  actor longtext NOT NULL,
  reason longtext NOT NULL,
  repaired_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  -- The envelope after the repair. NULL unless the event was replaced or skipped.
  replacement longtext,
  PRIMARY KEY (repair_id),
  KEY outbox_consumer_repairs_event (consumer_name, event_id),
  KEY outbox_consumer_repairs_aggregate (aggregate_key)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The heartbeats of consumer instances. A consumer is expected to run while it has a row.
CREATE TABLE outbox_consumer_instances (
  consumer_name varchar(255) NOT NULL,
  instance_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  state varchar(16) NOT NULL,
  -- Why the instance is not ready.
  problem longtext,
  -- The version of a projection, and why that version cannot rebuild it.
  version bigint NOT NULL DEFAULT 1,
  refusal longtext,
  last_error longtext,
  lag_events bigint,
  started_at datetime(6) NOT NULL,
  heartbeat_at datetime(6) NOT NULL,
  -- Other instances take over after this time.
  expires_at datetime(6),
  -- Set while it runs alone and writes no heartbeats. It counts as beating at every moment until this time.
  quiet_until datetime(6),
  -- Whether it is stopping or stalled, and therefore gives up its lease.
  is_withdrawn boolean NOT NULL DEFAULT false,
  reads_feed boolean NOT NULL DEFAULT false,
  progress_at datetime(6),
  error_at datetime(6),
  -- When the source last found that its broker had dropped unread messages.
  loss_at datetime(6),
  -- The group has acknowledged every message that its broker had at this time.
  drained_at datetime(6),
  -- The event that is running alone in the process, or was when the process crashed.
  isolated_event char(36) CHARACTER SET ascii COLLATE ascii_bin,
  -- After a crash of another instance, the IDs of the older events that are running, separated by spaces.
  running_events mediumtext,
  instance_label text,
  PRIMARY KEY (consumer_name, instance_id)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The erasures that each consumer has received. A row stays, so that it applies to an original that arrives later.
CREATE TABLE outbox_consumer_erasures (
  consumer_name varchar(255) NOT NULL,
  -- The event `outbox.erased`.
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  aggregate_key varchar(640) NOT NULL,
  aggregate_sequence bigint NOT NULL,
  envelope longtext NOT NULL,
  received_at datetime(6) NOT NULL,
  -- When the erasure next clears late writes. NULL once it has finished.
  next_pass_at datetime(6),
  PRIMARY KEY (consumer_name, event_id),
  KEY outbox_consumer_erasures_aggregate (aggregate_key),
  KEY outbox_consumer_erasures_next_pass (consumer_name, next_pass_at)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The events of erased aggregates that a consumer has not fully applied.
CREATE TABLE outbox_consumer_omissions (
  consumer_name varchar(255) NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  -- Whether the handlers ran, and only effects or the start of a saga were omitted.
  only_effects boolean NOT NULL,
  -- A UUIDv7, which orders the omissions.
  omission_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  aggregate_key varchar(640) NOT NULL,
  aggregate_sequence bigint NOT NULL,
  event_type longtext NOT NULL,
  -- Whether an earlier external call has an unknown outcome.
  in_doubt boolean NOT NULL,
  PRIMARY KEY (consumer_name, event_id, only_effects),
  KEY outbox_consumer_omissions_aggregate (aggregate_key)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The latest failed attempts of each event.
CREATE TABLE outbox_consumer_attempts (
  consumer_name varchar(255) NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  -- Once all slots of an event are used, an attempt overwrites the oldest one.
  slot integer NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key varchar(640) NOT NULL,
  aggregate_sequence bigint NOT NULL,
  event_type varchar(255) NOT NULL,
  attempt_number integer NOT NULL,
  error longtext NOT NULL,
  instance_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  instance_label text,
  failed_at datetime(6) NOT NULL,
  expires_at datetime(6) NOT NULL,
  PRIMARY KEY (consumer_name, event_id, slot),
  KEY outbox_consumer_attempts_aggregate (aggregate_key),
  KEY outbox_consumer_attempts_expiry (consumer_name, expires_at)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Journal of external calls, with one row per step of an event.
CREATE TABLE outbox_consumer_effects (
  consumer_name varchar(255) NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  -- The event's aggregate and number, by which an erasure finds the row.
  aggregate_key varchar(640),
  aggregate_sequence bigint,
  step varchar(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  state varchar(16) NOT NULL CHECK (state IN ('started', 'succeeded', 'failed', 'unknown')),
  -- The latest attempt and its deadline.
  call_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  busy_until datetime(6) NOT NULL,
  -- The instance that makes the call.
  instance_id char(36) CHARACTER SET ascii COLLATE ascii_bin,
  attempt_count integer NOT NULL DEFAULT 1,
  -- JSON text, or NULL if the response was not stored.
  response longtext,
  last_error longtext,
  started_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  ended_at datetime(6),
  PRIMARY KEY (consumer_name, event_id, step),
  KEY outbox_consumer_effects_aggregate (aggregate_key)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- One row per saga. A starting consumer locks it to compare and update the definition.
CREATE TABLE outbox_consumer_saga_definitions (
  saga_name varchar(64) PRIMARY KEY NOT NULL,
  -- JSON text with the consumers, start types, steps, outside event types and shortest retention.
  record longtext NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Saga instances.
CREATE TABLE outbox_consumer_sagas (
  saga_name varchar(64) NOT NULL,
  saga_key varchar(255) NOT NULL,
  phase varchar(16) NOT NULL CHECK (phase IN ('running', 'compensating', 'completed', 'compensated', 'abandoned')),
  step varchar(64) NOT NULL,
  -- JSON text with the planned steps, state, history, requested repair and headers.
  record longtext NOT NULL,
  revision bigint NOT NULL,
  started_at datetime(6) NOT NULL,
  deadline datetime(6),
  stuck_reason longtext,
  stuck_since datetime(6),
  finished_at datetime(6),
  PRIMARY KEY (saga_name, saga_key),
  KEY outbox_consumer_sagas_due (deadline),
  KEY outbox_consumer_sagas_stuck (stuck_since),
  KEY outbox_consumer_sagas_finished (finished_at)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The keys of sagas that wait for outside events. A row can be locked before the key's instance exists.
CREATE TABLE outbox_consumer_saga_keys (
  saga_name varchar(64) NOT NULL,
  saga_key varchar(255) NOT NULL,
  has_started boolean NOT NULL DEFAULT false,
  PRIMARY KEY (saga_name, saga_key)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Outside events that arrived before their step.
CREATE TABLE outbox_consumer_saga_buffer (
  saga_name varchar(64) NOT NULL,
  saga_key varchar(255) NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  -- Orders the events of a key.
  arrival bigint NOT NULL,
  event_type varchar(128) NOT NULL,
  -- The receiver, and the event's aggregate and number, by which an erasure finds the row.
  consumer_name varchar(255) NOT NULL,
  aggregate_key varchar(640) NOT NULL,
  aggregate_sequence bigint NOT NULL,
  -- When the event becomes unused, unless an instance may still use it.
  deadline datetime(6) NOT NULL,
  -- Set if the deadline could not be processed.
  retry_at datetime(6),
  last_error longtext,
  envelope longtext NOT NULL,
  PRIMARY KEY (saga_name, saga_key, event_id),
  KEY outbox_consumer_saga_buffer_due (deadline),
  KEY outbox_consumer_saga_buffer_aggregate (aggregate_key)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
