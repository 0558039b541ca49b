-- InnoDB appends the primary key to this index.
ALTER TABLE processed_events ADD INDEX processed_events_age (consumer_name, processed_at);
-- Work that one run of a consumer does for all of its name.
CREATE TABLE IF NOT EXISTS consumer_cleanup_leases (
  duty varchar(255) PRIMARY KEY,
  owner varchar(255),
  until datetime(6),
  next_due datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  fence bigint NOT NULL DEFAULT 0
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
