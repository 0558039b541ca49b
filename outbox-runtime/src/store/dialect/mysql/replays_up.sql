CREATE TABLE IF NOT EXISTS outbox_replays (
  replay_id char(36) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY NOT NULL,
  selection longtext NOT NULL,
  bound datetime(6) NOT NULL,
  cursor_type varchar(64) NOT NULL,
  cursor_id varchar(255) NOT NULL,
  cursor_sequence bigint NOT NULL,
  pass bigint NOT NULL DEFAULT 0,
  sent bigint NOT NULL DEFAULT 0,
  undecodable bigint NOT NULL DEFAULT 0,
  rejected bigint NOT NULL DEFAULT 0,
  state varchar(64) NOT NULL CHECK (state IN ('running', 'done', 'stopped', 'failed')),
  fence bigint NOT NULL,
  heartbeat_until datetime(6) NOT NULL,
  started_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6))
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
CREATE TABLE IF NOT EXISTS outbox_replay_deferred (
  replay_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  aggregate_type varchar(64) NOT NULL,
  aggregate_id varchar(255) NOT NULL,
  aggregate_sequence bigint NOT NULL,
  PRIMARY KEY (replay_id, aggregate_type, aggregate_id)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
