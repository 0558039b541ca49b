CREATE TABLE IF NOT EXISTS outbox_idempotency_keys (
  idempotency_key varchar(255) NOT NULL PRIMARY KEY,
  fingerprint char(64) CHARACTER SET ascii COLLATE ascii_bin NOT NULL,
  -- NULL only inside the transaction that does the work.
  answer longtext,
  recorded_at datetime(6) NOT NULL DEFAULT (UTC_TIMESTAMP(6)),
  INDEX outbox_idempotency_keys_recorded (recorded_at)
) ENGINE = InnoDB DEFAULT CHARACTER SET utf8mb4 /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */;
