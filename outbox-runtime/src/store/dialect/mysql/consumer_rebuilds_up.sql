-- One row for each consumer: every delivery holds it with a shared lock, a rebuild closes it.
CREATE TABLE IF NOT EXISTS consumer_rebuild_locks (
  consumer_name varchar(255) NOT NULL,
  -- The rebuild that has closed it.
  closed_by char(36) CHARACTER SET ascii COLLATE ascii_bin,
  -- The rebuild that has opened it again.
  last_rebuild char(36) CHARACTER SET ascii COLLATE ascii_bin,
  PRIMARY KEY (consumer_name)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
-- Who wants the consumer to itself: while its row stands, live events are parked and nothing parked is due.
CREATE TABLE IF NOT EXISTS consumer_rebuilds (
  consumer_name varchar(255) NOT NULL,
  replay_id char(36) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  since datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  PRIMARY KEY (consumer_name)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
