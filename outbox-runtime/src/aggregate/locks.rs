//! Detects an operation that would wait for an aggregate that its own caller has locked.

use std::time::Duration;

use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend, TransactionOptions};

use super::connection::ConnectionKind;
use crate::{
    db::{Locks, Tx, TxError},
    event::sequence_id,
};

const ENCLOSED_SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Records that `db` has locked an aggregate, or its shared sequence, until it ends.
pub(super) fn record(db: ConnectionKind<'_>, sequence_name: &'static str, aggregate_id: &str) {
    if let ConnectionKind::Tx(tx) = db {
        tx.locks().insert((sequence_name, sequence_id(sequence_name, aggregate_id).to_owned()));
    }
}

/// Returns whether another transaction that awaits the current future has locked the aggregate or its shared sequence.
pub(super) fn would_wait_forever(
    db: ConnectionKind<'_>,
    sequence_name: &'static str,
    aggregate_id: impl Fn() -> String,
) -> bool {
    let key = || (sequence_name, sequence_id(sequence_name, &aggregate_id()).to_owned());
    match db {
        ConnectionKind::Pool(db) => Locks::new(db).is_held_by_enclosing(key),
        ConnectionKind::Tx(tx) => tx.locks().is_held_by_enclosing(key),
        // A plain transaction does not reveal its pool.
        ConnectionKind::Transaction(_) | ConnectionKind::NotCancelSafe(_) => false,
    }
}

/// Returns the time limit for the statements of a save on `db` if a transaction on the same pool is awaiting it. Locks
/// taken with plain queries are not recorded, so a long wait is their only symptom.
pub(super) fn save_timeout(db: &DatabaseConnection) -> Option<Duration> {
    Locks::new(db).is_enclosed().then_some(ENCLOSED_SAVE_TIMEOUT)
}

/// Begins a transaction whose waits for locks are limited if a transaction on the same pool is awaiting it. MySQL and
/// SQLite always limit them.
pub(super) async fn open_with_limit(db: &DatabaseConnection, options: TransactionOptions) -> Result<Tx, TxError> {
    let tx = Tx::open(db, options).await?.in_session_schema();
    if tx.get_database_backend() == DbBackend::Postgres && tx.locks().is_enclosed() {
        let sql = format!(
            "SELECT set_config('lock_timeout', '{}', true) WHERE current_setting('lock_timeout') = '0'",
            ENCLOSED_SAVE_TIMEOUT.as_millis()
        );
        tx.execute_unprepared(&sql).await.map_err(TxError::Begin)?;
    }
    Ok(tx)
}
