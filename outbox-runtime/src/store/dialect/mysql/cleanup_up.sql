-- How long the live relays want the log to be kept; NULL: no opinion, 0: not at all.
ALTER TABLE outbox_relays ADD COLUMN retention_ms bigint;
-- Work that one relay does for all.
CREATE TABLE IF NOT EXISTS outbox_cleanup_leases (
  duty varchar(255) PRIMARY KEY,
  owner varchar(255),
  until datetime(6),
  next_due datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  fence bigint NOT NULL DEFAULT 0
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
