//! Requests that were answered, by their key.

use sea_orm::{ConnectionTrait, DbErr, QueryResult};

use super::Dialect;

#[derive(Debug)]
pub(crate) struct RequestTexts {
    pub(crate) up: &'static str,
    pub(crate) down: &'static str,
    /// key, fingerprint; waits for the transaction that has the key, and locks the row that is there
    claim: &'static str,
    /// key → fingerprint, answer
    find: &'static str,
    /// key, answer
    pub(crate) answer: &'static str,
    /// age in ms → key; the oldest thousand. With a parameter for the limit PostgreSQL would plan for a tenth of the table
    pub(crate) old: &'static str,
    /// age in ms, keys as a JSON array
    pub(crate) forget: &'static str,
}

const DOWN: &str = "DROP TABLE IF EXISTS outbox_idempotency_keys";

// `DO NOTHING` would not lock what it met, and it could be deleted before it is read.
#[cfg(feature = "postgres")]
const POSTGRES: RequestTexts = RequestTexts {
    up: include_str!("postgres/requests_up.sql"),
    down: DOWN,
    claim: "INSERT INTO outbox_idempotency_keys AS r (idempotency_key, fingerprint) VALUES ($1, $2) \
        ON CONFLICT (idempotency_key) DO UPDATE SET fingerprint = r.fingerprint WHERE false",
    find: "SELECT fingerprint, answer FROM outbox_idempotency_keys WHERE idempotency_key = $1",
    answer: "UPDATE outbox_idempotency_keys SET answer = $2 WHERE idempotency_key = $1",
    old: "SELECT idempotency_key FROM outbox_idempotency_keys \
        WHERE recorded_at < (SELECT clock_timestamp() - $1 * interval '1 millisecond') ORDER BY recorded_at LIMIT 1000",
    forget: "DELETE FROM outbox_idempotency_keys WHERE recorded_at < clock_timestamp() - $1 * interval '1 millisecond' \
        AND idempotency_key = ANY (ARRAY(SELECT json_array_elements_text(CAST($2 AS json))))",
};
#[cfg(feature = "sqlite")]
const SQLITE: RequestTexts = RequestTexts {
    up: include_str!("sqlite/requests_up.sql"),
    down: DOWN,
    claim: "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint) VALUES (?1, ?2) ON CONFLICT (idempotency_key) DO NOTHING",
    find: "SELECT fingerprint, answer FROM outbox_idempotency_keys WHERE idempotency_key = ?1",
    answer: "UPDATE outbox_idempotency_keys SET answer = ?2 WHERE idempotency_key = ?1",
    old: "SELECT idempotency_key FROM outbox_idempotency_keys \
        WHERE recorded_at < (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) - ?1) * 1000 \
        ORDER BY recorded_at LIMIT 1000",
    forget: "DELETE FROM outbox_idempotency_keys \
        WHERE recorded_at < (CAST((julianday('now') - 2440587.5) * 86400000.0 AS INTEGER) - ?1) * 1000 \
        AND idempotency_key IN (SELECT value FROM json_each(?2))",
};
#[cfg(feature = "mysql")]
const MYSQL: RequestTexts = RequestTexts {
    up: include_str!("mysql/requests_up.sql"),
    down: DOWN,
    claim: "INSERT INTO outbox_idempotency_keys (idempotency_key, fingerprint) VALUES (?1, ?2) \
        ON DUPLICATE KEY UPDATE idempotency_key = idempotency_key",
    // A plain read would fix what the closure sees of other tables, before it has begun.
    find: "SELECT fingerprint, answer FROM outbox_idempotency_keys WHERE idempotency_key = ?1 FOR UPDATE",
    answer: "UPDATE outbox_idempotency_keys SET answer = ?2 WHERE idempotency_key = ?1",
    old: "SELECT idempotency_key FROM outbox_idempotency_keys \
        WHERE recorded_at < UTC_TIMESTAMP(6) - INTERVAL (?1 * 1000) MICROSECOND ORDER BY recorded_at LIMIT 1000",
    forget: "DELETE r FROM JSON_TABLE(?2, '$[*]' COLUMNS (idempotency_key varchar(255) CHARACTER SET utf8mb4 \
          /*M! COLLATE utf8mb4_nopad_bin */ /*!80017 COLLATE utf8mb4_0900_bin */ PATH '$')) j \
        STRAIGHT_JOIN outbox_idempotency_keys r FORCE INDEX (PRIMARY) ON r.idempotency_key = j.idempotency_key \
        WHERE r.recorded_at < UTC_TIMESTAMP(6) - INTERVAL (?1 * 1000) MICROSECOND",
};

/// Repeats wait for whoever has their key. A program whose machine has gone would keep them waiting for as long as TCP allows.
#[cfg(feature = "postgres")]
const REQUEST_PATIENCE: &str = "SET LOCAL idle_in_transaction_session_timeout = '60s'";

impl Dialect {
    pub(crate) fn requests(self) -> &'static RequestTexts {
        match self {
            #[cfg(feature = "mysql")]
            Self::Mysql => &MYSQL,
            #[cfg(feature = "postgres")]
            Self::Postgres => &POSTGRES,
            #[cfg(feature = "sqlite")]
            Self::Sqlite => &SQLITE,
        }
    }

    /// Writes the key. The row if it was there before; on `MariaDB` the new one too, whose answer is null.
    pub(crate) async fn claim_request(
        self,
        tx: &impl ConnectionTrait,
        key: &str,
        fingerprint: &str,
    ) -> Result<Option<QueryResult>, DbErr> {
        let texts = self.requests();
        #[cfg(feature = "postgres")]
        if matches!(self, Self::Postgres) {
            tx.execute_unprepared(REQUEST_PATIENCE).await?;
        }
        #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), expect(unused_variables, reason = "see below"))]
        let claimed = tx.execute_raw(self.statement(texts.claim, [key.into(), fingerprint.into()])).await?;
        let is_new = match self {
            // How many rows it counts for a key that was there depends on the connection.
            #[cfg(feature = "mysql")]
            Self::Mysql => false,
            #[cfg(any(feature = "postgres", feature = "sqlite"))]
            _ => claimed.rows_affected() == 1,
        };
        if is_new {
            return Ok(None);
        }
        tx.query_one_raw(self.statement(texts.find, [key.into()])).await
    }
}
