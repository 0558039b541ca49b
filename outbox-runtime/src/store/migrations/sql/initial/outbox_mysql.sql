-- Revision 1 of the outbox schema for MySQL and MariaDB.
--
-- Each DDL statement commits implicitly. An interrupted migration resumes by skipping the tables that exist and have
-- the library's comment, so indexes must be declared inside their tables.
--
-- Timestamps are UTC. UUIDs (lowercase) and JSON are stored as text. Text is compared byte by byte, including trailing
-- spaces. The two databases name that collation differently.

-- A single row, inserted when the rest of the migration has succeeded.
CREATE TABLE outbox_meta (
  only_row tinyint(1) PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  lanes integer NOT NULL CHECK (lanes BETWEEN 1 AND 1024),
  -- The producer ID of new sequences.
  producer_id varchar(64) NOT NULL,
  is_copy tinyint(1) NOT NULL DEFAULT 0,
  revision integer NOT NULL,
  -- The oldest revision whose builds can use these tables.
  compatible_revision integer NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The event log. Only an erasure updates its rows.
CREATE TABLE outbox_events (
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,
  aggregate_type varchar(64) NOT NULL,
  aggregate_id varchar(255) NOT NULL,
  -- The ordering key: the sequence in which the event was numbered.
  producer_id varchar(64) NOT NULL,
  sequence_name varchar(64) NOT NULL,
  sequence_id varchar(255) NOT NULL,
  aggregate_sequence bigint NOT NULL CHECK (aggregate_sequence > 0),
  event_type varchar(128) NOT NULL,
  schema_version integer NOT NULL CHECK (schema_version > 0),
  payload longtext NOT NULL,
  headers longtext NOT NULL DEFAULT ('{}'),
  occurred_at datetime(6) NOT NULL,
  recorded_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  -- Lets readers limit their memory use without reading the payload.
  size_bytes bigint GENERATED ALWAYS AS (length(payload) + length(headers)) STORED,
  UNIQUE KEY outbox_events_sequence (sequence_name, sequence_id, aggregate_sequence),
  KEY outbox_events_recorded (recorded_at)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The queue of unpublished events.
CREATE TABLE outbox_pending (
  lane smallint NOT NULL,
  position bigint NOT NULL AUTO_INCREMENT,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,
  held tinyint(1) NOT NULL DEFAULT 0,
  -- Whether the feed has the event, so that it only awaits the relay.
  in_feed tinyint(1) NOT NULL DEFAULT 0,
  UNIQUE KEY outbox_pending_position (position),
  -- Unique, so that marking a row locks no gap into which a save would insert.
  UNIQUE KEY outbox_pending_in_feed (in_feed, position),
  KEY outbox_pending_reading (lane, held, position)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The last number assigned in each sequence.
CREATE TABLE outbox_sequences (
  sequence_name varchar(64) NOT NULL,
  sequence_id varchar(255) NOT NULL,
  last_sequence bigint NOT NULL,
  -- Never changes, so a copy of this row continues the sequence in another outbox.
  producer_id varchar(64) NOT NULL,
  -- The last number at the time of a move to another outbox, which assigns all later ones.
  moved_after bigint,
  PRIMARY KEY (sequence_name, sequence_id),
  CONSTRAINT outbox_sequences_moved CHECK (last_sequence <= moved_after)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Events that are appended when they are due. Each timer's sequence has a row in outbox_sequences.
CREATE TABLE outbox_timers (
  -- The aggregate's original name. In a shared sequence, its name when the timer was scheduled.
  owner varchar(64) NOT NULL,
  -- The aggregate's ID, with the prefix of its tenant.
  aggregate_key varchar(255) NOT NULL,
  name varchar(128) NOT NULL,
  -- Changes whenever the timer is scheduled again.
  timer_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  due_at datetime(6) NOT NULL,
  -- The time of the next attempt. Later than due_at only after a failure.
  fire_at datetime(6) NOT NULL,
  -- Only for a recurring event: the time for which its schedule returned due_at. Such a row has an empty owner, its
  -- sequence's name as aggregate_key, and no payload.
  recurs_after datetime(6),
  -- Whether a changed schedule has postponed this occurrence, which can happen only once.
  postponed boolean NOT NULL DEFAULT false,
  sequence_name varchar(64) NOT NULL,
  sequence_id varchar(255) NOT NULL,
  aggregate_type varchar(64) NOT NULL,
  aggregate_id varchar(255) NOT NULL,
  event_type varchar(128) NOT NULL,
  schema_version integer NOT NULL,
  size_bytes bigint GENERATED ALWAYS AS (length(payload) + length(headers)) STORED,
  last_error longtext,
  headers longtext NOT NULL,
  payload longtext NOT NULL,
  PRIMARY KEY (owner, aggregate_key, name),
  KEY outbox_timers_id (timer_id),
  KEY outbox_timers_due (fire_at, timer_id)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The original name of each declared aggregate type.
CREATE TABLE outbox_aggregates (
  aggregate_type varchar(64) NOT NULL PRIMARY KEY,
  sequence_name varchar(64) NOT NULL,
  requires_tenant tinyint(1) NOT NULL DEFAULT 0
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The event types that are withheld from brokers.
CREATE TABLE outbox_local_types (
  event_type varchar(128) NOT NULL PRIMARY KEY
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Lane leases. The fence increases with every claim.
CREATE TABLE outbox_lanes (
  lane smallint PRIMARY KEY,
  claimed_by varchar(255),
  claim_until datetime(6),
  fence bigint NOT NULL DEFAULT 0
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Relay heartbeats.
CREATE TABLE outbox_relays (
  relay_id varchar(255) PRIMARY KEY,
  heartbeat_until datetime(6) NOT NULL,
  started_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  -- Whether the relay leaves all lanes to others, because it is stopping or only they can reach the broker.
  standby boolean NOT NULL DEFAULT false,
  broker_unavailable boolean NOT NULL DEFAULT false,
  -- Why the relay cannot publish. NULL while it can.
  error text,
  -- The relay's log retention. NULL if it has none configured, 0 if it keeps no published events.
  retention_ms bigint
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- At most one row: JSON with the outbox's name and the identity of each destination.
CREATE TABLE outbox_owner (
  only_row tinyint(1) PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  profile text NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- One row while both the feed and a relay deliver every event, and otherwise none.
CREATE TABLE outbox_fanout (
  only_row tinyint(1) PRIMARY KEY DEFAULT 1 CHECK (only_row = 1),
  -- If the feed came first, the time since which the relay publishes every event.
  relay_since datetime(6)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Aggregates whose next event is failing or quarantined, or that are being released.
CREATE TABLE outbox_holds (
  sequence_name varchar(64) NOT NULL,
  sequence_id varchar(255) NOT NULL,
  lane smallint NOT NULL,
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  aggregate_sequence bigint NOT NULL,
  state varchar(32) NOT NULL CHECK (state IN ('retrying', 'quarantined', 'releasing')),
  released_through bigint,
  attempt_count integer NOT NULL DEFAULT 0,
  retry_at datetime(6),
  -- The same for errors that differ only in IDs.
  error_group varchar(16),
  -- When the state or error was last written. Keeps later failures out of a bulk skip.
  changed_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  last_error longtext,
  since datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  PRIMARY KEY (sequence_name, sequence_id),
  KEY outbox_holds_due (lane, retry_at)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Payloads and skip markers that are published instead of the logged event.
CREATE TABLE outbox_repairs (
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,
  kind varchar(32) NOT NULL CHECK (kind IN ('replace', 'skip')),
  payload longtext,
  schema_version integer,
  actor varchar(255) NOT NULL,
  reason text NOT NULL,
  repaired_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6))
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Publication records. Not every published event has one.
CREATE TABLE outbox_published (
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,
  published_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6))
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The greatest recorded_at of the deleted events of each type.
CREATE TABLE outbox_expired (
  event_type varchar(128) PRIMARY KEY NOT NULL,
  expired_until datetime(6) NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Leases that let one process at a time run each cleanup task.
CREATE TABLE outbox_cleanup_leases (
  task varchar(255) PRIMARY KEY,
  owner varchar(255),
  lease_until datetime(6),
  next_due datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  fence bigint NOT NULL DEFAULT 0,
  -- When cleanup last warned about the consumers that keep events from expiring.
  warned_at datetime(6)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The log retentions of services without a relay. Services with the same retention renew the same row.
CREATE TABLE outbox_retentions (
  retention_ms bigint PRIMARY KEY NOT NULL,
  -- The retention applies to every process until this time.
  heartbeat_until datetime(6) NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The consumers of the database transport.
CREATE TABLE outbox_subscriptions (
  consumer_name varchar(255) PRIMARY KEY NOT NULL,
  -- Random, so that a subscription that is removed and created again has another ID.
  subscription_id bigint NOT NULL,
  -- Every earlier event of the feed is acknowledged.
  next_position bigint NOT NULL,
  -- Set while the consumer may need events from before next_position. Cleanup deletes nothing meanwhile.
  protected_at datetime(6),
  -- Empty until the consumer has connected.
  inbox_id varchar(255) NOT NULL DEFAULT '',
  created_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6))
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The cursors and heartbeats of the instances that read a subscription.
CREATE TABLE outbox_subscribers (
  instance_id bigint NOT NULL,
  -- One bit for each hash slot whose events before next_position are acknowledged.
  slots bigint NOT NULL,
  subscription_id bigint NOT NULL,
  next_position bigint NOT NULL,
  heartbeat_until datetime(6) NOT NULL,
  -- Whether the instance runs alone, and has set heartbeat_until far ahead instead of renewing it.
  is_quiet boolean NOT NULL DEFAULT false,
  PRIMARY KEY (instance_id, slots)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The batches of events that subscriptions read. Positions count events.
CREATE TABLE outbox_feed (
  first_position bigint PRIMARY KEY,
  next_position bigint NOT NULL,
  -- Differs if the database loses the batch and assigns its position again.
  stamp bigint NOT NULL,
  published_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  -- The earliest recorded_at of its events.
  oldest_at datetime(6),
  -- JSON with the headers of a replay.
  headers text,
  -- 16 bytes per event.
  event_ids blob NOT NULL
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Where the feed began or resumed after events had been published without it, and the time of the last one.
CREATE TABLE outbox_feed_starts (
  first_position bigint NOT NULL,
  published_until datetime(6) NOT NULL,
  PRIMARY KEY (first_position, published_until)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Stored responses of transact_once.
CREATE TABLE outbox_idempotency_keys (
  idempotency_key varchar(255) NOT NULL PRIMARY KEY,
  fingerprint char(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  -- JSON, stored as text so that it is returned unchanged. NULL only inside the inserting transaction.
  response longtext,
  recorded_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  KEY outbox_idempotency_keys_recorded (recorded_at)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- Append-only history of repairs. Rows outlive their events and contain no payloads.
CREATE TABLE outbox_audit (
  audit_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  repaired_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  event_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  kind varchar(16) NOT NULL,
  actor longtext NOT NULL,
  reason longtext NOT NULL,
  -- The consumer whose subscription was removed.
  consumer_name varchar(255),
  -- The tenant of the aggregate.
  tenant longtext,
  -- The result of an erasure, as JSON.
  report longtext,
  -- The remaining columns are NULL if the event was missing from the log.
  aggregate_type varchar(255),
  aggregate_id varchar(255),
  aggregate_sequence bigint,
  event_type varchar(255),
  PRIMARY KEY (audit_id),
  KEY outbox_audit_event (event_id),
  KEY outbox_audit_aggregate (aggregate_id)
) ENGINE = InnoDB COMMENT = 'outbox-runtime'
  DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;

-- The publication state of every logged event, for operators.
CREATE SQL SECURITY INVOKER VIEW outbox_status AS
SELECT e.event_id, e.aggregate_type, e.aggregate_id, e.aggregate_sequence, e.event_type, e.schema_version,
       e.producer_id, e.sequence_name, e.sequence_id, e.occurred_at, e.recorded_at,
       CASE WHEN p.event_id IS NULL THEN 'published'
            WHEN h.event_id = e.event_id AND h.state <> 'releasing' THEN h.state
            WHEN p.held THEN 'parked'
            ELSE 'pending' END AS state,
       CASE WHEN h.event_id = e.event_id THEN h.attempt_count ELSE 0 END AS attempts,
       CASE WHEN h.event_id = e.event_id THEN h.last_error END AS last_error,
       l.claimed_by AS relay
FROM outbox_events e
LEFT JOIN outbox_pending p ON p.event_id = e.event_id
LEFT JOIN outbox_holds h ON h.sequence_name = e.sequence_name AND h.sequence_id = e.sequence_id
LEFT JOIN outbox_lanes l ON l.lane = p.lane;
