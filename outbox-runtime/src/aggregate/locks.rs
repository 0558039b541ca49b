//! Detects an operation that would wait for an aggregate that its own caller has locked.

use std::time::Duration;

use tokio_util::task::AbortOnDropHandle;

use super::connection::{OutboxConnection, sealed::ConnectionKind};
use crate::{db::Locks, event::sequence_id};

const SLOW_SAVE: Duration = Duration::from_secs(5);

/// Records that `db` has locked an aggregate, or its stream, until it ends.
pub(super) fn record(db: &impl OutboxConnection, sequence_name: &'static str, aggregate_id: &str) {
    if let ConnectionKind::Tx(tx) = db.connection_kind() {
        tx.locks().insert((sequence_name, sequence_id(sequence_name, aggregate_id).to_owned()));
    }
}

/// Returns whether another transaction that awaits the current future has locked the aggregate or its stream.
pub(super) fn would_wait_forever(
    db: &impl OutboxConnection,
    sequence_name: &'static str,
    aggregate_id: impl Fn() -> String,
) -> bool {
    let key = || (sequence_name, sequence_id(sequence_name, &aggregate_id()).to_owned());
    match db.connection_kind() {
        ConnectionKind::Pool(db) => Locks::new(db).is_held_by_enclosing(key),
        ConnectionKind::Tx(tx) => tx.locks().is_held_by_enclosing(key),
        // A plain transaction does not reveal its pool.
        ConnectionKind::Transaction(_) | ConnectionKind::NotCancelSafe(_) => false,
    }
}

/// Logs a warning if a save outside the enclosing transaction is slow. Locks taken with plain queries are not recorded,
/// so this is their only symptom. Drop the result when the save ends.
pub(super) fn warn_if_slow(db: &impl OutboxConnection, aggregate: &'static str) -> Option<AbortOnDropHandle<()>> {
    matches!(db.connection_kind(), ConnectionKind::Pool(db) if Locks::new(db).is_enclosed()).then(|| {
        AbortOnDropHandle::new(tokio::spawn(async move {
            tokio::time::sleep(SLOW_SAVE).await;
            tracing::warn!(aggregate, "save may be waiting for a lock of the enclosing transaction; pass `tx`");
        }))
    })
}
