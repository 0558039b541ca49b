//! Idempotency keys and the responses stored with them.

use std::time::Duration;

use sea_orm::{ConnectionTrait, DatabaseConnection};

use crate::db::{
    Decode as _, Dialect, Insert, StoreError, autocommit,
    dialect::{json_list, millis, mysql::BINARY},
};

/// The committed result of an earlier request with the same key.
#[derive(Debug)]
pub(crate) struct StoredResponse {
    pub(crate) fingerprint: String,
    /// JSON text.
    pub(crate) response: String,
}

/// Locks `key` until the transaction ends, waiting for any other transaction that holds it.
///
/// Returns `None` if the key is new. The caller must then call [`store_response`] before committing.
pub(crate) async fn claim(
    tx: &impl ConnectionTrait,
    key: &str,
    fingerprint: &str,
) -> Result<Option<StoredResponse>, StoreError> {
    let dialect = Dialect::of(tx)?;
    if dialect == Dialect::Postgres {
        // If this host disappears, retries of the request would otherwise block until TCP times out.
        tx.execute_unprepared("SET LOCAL idle_in_transaction_session_timeout = '60s'").await?;
    }
    // Without a lock, an existing row could be deleted before it is read below.
    let lock = dialect.lock_existing("idempotency_key", "fingerprint");
    let row = Insert::new(dialect, "outbox_idempotency_keys")
        .value("idempotency_key", key)
        .value("fingerprint", fingerprint)
        .default_now("recorded_at");
    let inserted = tx.execute_raw(row.build(&lock)).await?.rows_affected();
    // MySQL also counts an existing row. See `Dialect::count_new`.
    if dialect != Dialect::MySql && inserted == 1 {
        return Ok(None);
    }

    // On MySQL, a non-locking read would establish the transaction's snapshot before the caller's work starts.
    let lock = if dialect == Dialect::MySql { "FOR UPDATE" } else { "" };
    let sql = format!("SELECT fingerprint, response FROM outbox_idempotency_keys WHERE idempotency_key = $1 {lock}");
    let row = tx.query_one_raw(dialect.statement(sql, [key.into()])).await?.decode::<(String, Option<String>)>()?;
    // Keys are never committed without a response, so such a row was inserted by this transaction.
    Ok(row.and_then(|(fingerprint, response)| Some(StoredResponse { fingerprint, response: response? })))
}

/// Stores the response for a key that this transaction has claimed.
pub(crate) async fn store_response(tx: &impl ConnectionTrait, key: &str, response: &str) -> Result<(), StoreError> {
    let dialect = Dialect::of(tx)?;
    let sql = "UPDATE outbox_idempotency_keys SET response = $2 WHERE idempotency_key = $1 AND response IS NULL";
    match tx.execute_raw(dialect.statement(sql, [key.into(), response.into()])).await?.rows_affected() {
        0 => Err(StoreError::RowMissing { table: "outbox_idempotency_keys" }),
        _ => Ok(()),
    }
}

/// Deletes up to 1,000 keys older than `retention`, oldest first, and returns the number deleted.
pub(crate) async fn delete_expired(db: &DatabaseConnection, retention: Duration) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let retention = millis(retention);
    let cutoff = dialect.ago("$1");
    let bound = dialect.cutoff("$1");

    // The limit is a literal because a generic plan assumes that a parameter selects a tenth of the rows.
    let select = format!(
        "SELECT idempotency_key FROM outbox_idempotency_keys WHERE recorded_at < {bound}
         ORDER BY recorded_at LIMIT 1000"
    );
    let keys: Vec<String> = autocommit::fetch_all(db, &dialect.statement(select, [retention.into()])).await?;
    if keys.is_empty() {
        return Ok(0);
    }
    let keys = json_list(keys.into_iter().map(serde_json::Value::String));

    // Check the age again: a key may have been deleted and reused since it was selected.
    let delete = match dialect {
        Dialect::Postgres => format!(
            "DELETE FROM outbox_idempotency_keys WHERE recorded_at < {cutoff}
               AND idempotency_key = ANY (ARRAY(SELECT json_array_elements_text(CAST($2 AS json))))"
        ),
        Dialect::MySql => format!(
            "DELETE k FROM JSON_TABLE($2, '$[*]' COLUMNS (idempotency_key varchar(255) {BINARY} PATH '$')) j
             STRAIGHT_JOIN outbox_idempotency_keys k FORCE INDEX (PRIMARY) ON k.idempotency_key = j.idempotency_key
             WHERE k.recorded_at < {cutoff}"
        ),
        Dialect::Sqlite => format!(
            "DELETE FROM outbox_idempotency_keys WHERE recorded_at < {cutoff}
               AND idempotency_key IN (SELECT value FROM json_each($2))"
        ),
    };
    autocommit::execute(db, &dialect.statement(delete, [retention.into(), keys])).await
}
