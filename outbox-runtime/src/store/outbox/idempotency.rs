//! What was answered to requests that may be repeated.

use std::time::Duration;

use sea_orm::{ConnectionTrait, DatabaseConnection};

use crate::{
    db::{StoreError, autocommit},
    store::dialect::{Dialect, millis},
};

/// The request and its answer, committed before.
#[derive(Debug)]
pub(crate) struct Answered {
    pub(crate) fingerprint: String,
    pub(crate) answer: String,
}

/// Takes the key until the transaction ends, and waits for another that has it. `Some`: that, or an earlier one, has
/// answered.
pub(crate) async fn claim(
    tx: &impl ConnectionTrait,
    key: &str,
    fingerprint: &str,
) -> Result<Option<Answered>, StoreError> {
    let Some(row) = Dialect::of(tx)?.claim_request(tx, key, fingerprint).await? else { return Ok(None) };
    let answer: Option<String> = row.try_get("", "answer")?;
    // Nobody commits a key without an answer, so a row without one is our own.
    let Some(answer) = answer else { return Ok(None) };
    Ok(Some(Answered { fingerprint: row.try_get("", "fingerprint")?, answer }))
}

/// Stores the answer beside the key that was claimed in this transaction.
pub(crate) async fn answer(tx: &impl ConnectionTrait, key: &str, answer: &str) -> Result<(), StoreError> {
    let dialect = Dialect::of(tx)?;
    tx.execute_raw(dialect.statement(dialect.requests().answer, [key.into(), answer.into()])).await?;
    Ok(())
}

/// Deletes the oldest thousand of those that were recorded longer ago; how many.
pub(crate) async fn forget(db: &DatabaseConnection, age: Duration) -> Result<u64, StoreError> {
    let dialect = Dialect::of(db)?;
    let (texts, age) = (dialect.requests(), millis(age));
    let old = autocommit::query_all(db, || dialect.statement(texts.old, [age.into()])).await?;
    if old.is_empty() {
        return Ok(0);
    }
    let keys = old.iter().map(|row| row.try_get("", "idempotency_key")).collect::<Result<Vec<String>, _>>()?;
    let keys = serde_json::Value::from(keys).to_string();
    autocommit::execute(db, &dialect.statement(texts.forget, [age.into(), keys.into()])).await
}
