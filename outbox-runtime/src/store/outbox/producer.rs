//! The producer ID, which every append copies from `outbox_meta` into the log.
//!
//! All events of an outbox must have the same ID. A change therefore excludes concurrent appends, using only locks
//! that an append takes anyway.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, IsolationLevel};

use crate::db::{Dialect, StoreError, TxError, autocommit, begin, read_committed};

const ANY_SEQUENCE: &str = "SELECT 1 FROM outbox_sequences LIMIT 1";

pub(crate) async fn id(db: &DatabaseConnection) -> Result<String, StoreError> {
    let select = Dialect::of(db)?.statement("SELECT producer_id FROM outbox_meta", []);
    // On PostgreSQL, the table is empty to a snapshot that was taken during a change.
    for _ in 0..2 {
        if let Some(row) = autocommit::query_one(db, &select).await? {
            return Ok(row.try_get("", "producer_id")?);
        }
    }
    Err(StoreError::NotMigrated)
}

/// Returns whether an event was ever committed. Cleanup does not delete sequences.
pub(crate) async fn is_used(db: &DatabaseConnection) -> Result<bool, StoreError> {
    Ok(autocommit::query_one(db, &Dialect::of(db)?.statement(ANY_SEQUENCE, [])).await?.is_some())
}

/// Waits for open transactions that have appended events, and then sets the ID unless a sequence exists.
pub(crate) async fn set_if_unused(db: &DatabaseConnection, id: &str) -> Result<(), StoreError> {
    let dialect = Dialect::of(db)?;
    let mut options = read_committed(db);
    let mut any_sequence = ANY_SEQUENCE.to_owned();
    if dialect == Dialect::MySql {
        // The gap lock blocks an append before it reads the ID. That read is part of an insert, so it never uses the
        // transaction's snapshot.
        options.isolation_level = Some(IsolationLevel::RepeatableRead);
        any_sequence.push_str(" LOCK IN SHARE MODE");
    }
    let tx = begin(db, options).await?;
    if dialect == Dialect::Postgres {
        // Appends queue behind this lock, so limit how long it is awaited and held.
        let lock = "SET LOCAL lock_timeout = '10s'; SET LOCAL idle_in_transaction_session_timeout = '10s';
                    LOCK TABLE outbox_meta";
        tx.execute_unprepared(lock).await?;
    }
    let is_used = tx.query_one_raw(dialect.statement(any_sequence, [])).await?.is_some();
    let select = "SELECT * FROM outbox_meta WHERE producer_id <> $1";
    let meta = tx.query_one_raw(dialect.statement(select, [id.into()])).await?;
    let Some(meta) = meta.filter(|_| !is_used) else { return Ok(tx.rollback().await?) };
    let write = if dialect == Dialect::Postgres {
        // After an update, a transaction with an older snapshot would still append with the old ID. After `TRUNCATE`,
        // it finds no row and fails.
        let (lanes, version): (i32, i32) = (meta.try_get("", "lanes")?, meta.try_get("", "schema_version")?);
        let slot: Option<String> = meta.try_get("", "debezium_slot")?;
        tx.execute_unprepared("TRUNCATE outbox_meta").await?;
        let insert =
            "INSERT INTO outbox_meta (producer_id, lanes, schema_version, debezium_slot) VALUES ($1, $2, $3, $4)";
        dialect.statement(insert, [id.into(), lanes.into(), version.into(), slot.into()])
    } else {
        dialect.statement("UPDATE outbox_meta SET producer_id = $1", [id.into()])
    };
    tx.execute_raw(write).await?;
    Ok(tx.commit().await.map_err(TxError::from_commit)?)
}
