//! Keeps sqlx's transaction depth in sync with SQLite.
//!
//! sqlx counts open transactions and savepoints per connection, and decrements the depth only after a successful
//! `COMMIT` or `ROLLBACK`. SQLite can roll back automatically, for example when the disk is full. sqlx's `ROLLBACK`
//! then fails and the depth stays too high. Later transactions on that connection become savepoints in a transaction
//! that never commits.
//!
//! This module ends transactions with plain SQL, then lets sqlx end empty ones until its depth is zero.

use futures_util::FutureExt as _;
use sea_orm::{ConnectionTrait, DatabaseTransaction, DbErr, TransactionTrait as _};
use tokio::runtime::Handle;

use crate::telemetry::quiet;

/// sqlx names each savepoint by appending the current depth to this prefix.
const SAVEPOINT: &str = "SAVEPOINT _sqlx_savepoint_";
/// Number of nested savepoints that are recreated after an automatic rollback.
const RECREATED_SAVEPOINTS: u32 = 6;
/// Bounds the search in [`probe_depth`].
const MAX_DEPTH: u32 = 100_000;

/// Commits `tx`, or rolls it back if that fails. Not cancel safe.
pub(super) async fn commit(tx: DatabaseTransaction) -> Result<(), DbErr> {
    let result = tx.execute_unprepared("COMMIT").await.map(drop);
    if result.is_ok() {
        in_background(reset_depth(tx)).await;
    } else {
        rollback(tx).await;
    }
    result
}

/// Rolls back `tx` if it is still open. Not cancel safe.
pub(super) async fn rollback(tx: DatabaseTransaction) {
    // Fails if SQLite has already rolled back.
    let _ = tx.execute_unprepared("ROLLBACK").await;
    in_background(async move {
        // Cancelling the creation of a savepoint may have left the depth at zero. sqlx then issues `BEGIN` for the
        // savepoint in `probe_depth`. Opening a transaction first makes that fail, which ends the probe.
        let _ = tx.execute_unprepared("BEGIN").await;
        reset_depth(tx).await;
    })
    .await;
}

/// Starts a rollback from a destructor. Outside a runtime, the rollback is left to sqlx.
pub(super) fn start_rollback(tx: DatabaseTransaction) {
    let Ok(runtime) = Handle::try_current() else { return };
    let mut future = Box::pin(quiet(rollback(tx)));
    // Poll once to send `ROLLBACK` now. Other writers may need the lock before this runtime polls a new task.
    if (&mut future).now_or_never().is_none() {
        runtime.spawn(future);
    }
}

/// Returns whether SQLite has rolled back `tx`. If so, opens an empty transaction and savepoints for sqlx to end.
pub(super) async fn reopen_if_rolled_back(tx: &impl ConnectionTrait) -> bool {
    // `BEGIN` fails inside a transaction.
    if tx.execute_unprepared("BEGIN").await.is_err() {
        return false;
    }
    let savepoints: Vec<_> = (1..=RECREATED_SAVEPOINTS).map(|depth| format!("{SAVEPOINT}{depth}")).collect();
    if let Err(error) = tx.execute_unprepared(&savepoints.join("; ")).await {
        tracing::debug!(%error, "failed to recreate SQLite savepoints");
    }
    true
}

/// Resets sqlx's depth to zero and leaves no transaction open on the connection.
async fn reset_depth(tx: DatabaseTransaction) {
    if let Err(error) = try_reset_depth(tx).await {
        tracing::debug!(%error, "failed to reset sqlx's transaction depth");
    }
}

async fn try_reset_depth(tx: DatabaseTransaction) -> Result<(), DbErr> {
    let mut depth = probe_depth(&tx).await?;
    // Excess levels come from earlier application transactions that SQLite rolled back on this connection.
    if depth > 1 {
        tx.execute_unprepared("ROLLBACK").await?;
        for level in (1..depth).rev() {
            tx.execute_unprepared(&format!("{SAVEPOINT}{level}")).await?;
            // Cancelling `begin` rolls back one level too many, which decrements the depth. Retry if `begin`
            // completes before it can be cancelled.
            while let Some(savepoint) = tx.begin().now_or_never() {
                savepoint?.rollback().await?;
            }
            tx.execute_unprepared("ROLLBACK").await?;
        }
        depth = probe_depth(&tx).await?;
    }
    if depth > 1 {
        // `commit` will release a savepoint. Make that the outermost one, so that releasing it ends the transaction.
        tx.execute_unprepared("ROLLBACK").await?;
        tx.execute_unprepared(&format!("{SAVEPOINT}{}", depth - 1)).await?;
    }
    tx.commit().await
}

/// Returns sqlx's depth by creating a savepoint and searching for its name. Leaves a transaction open on success.
async fn probe_depth(tx: &DatabaseTransaction) -> Result<u32, DbErr> {
    let savepoint = match tx.begin().await {
        Ok(savepoint) => savepoint,
        Err(error) => {
            tx.execute_unprepared("ROLLBACK").await?;
            return Err(error);
        }
    };
    let mut depth = 1;
    while let Err(error) = tx.execute_unprepared(&format!("/* probe depth */ ROLLBACK TO {SAVEPOINT}{depth}")).await {
        if depth == MAX_DEPTH {
            tx.execute_unprepared("ROLLBACK").await?;
            return Err(error);
        }
        depth += 1;
    }
    savepoint.rollback().await?;
    Ok(depth)
}

/// Spawns `future` if possible, so that it delays only the next user of the connection.
async fn in_background(future: impl Future<Output = ()> + Send + 'static) {
    match Handle::try_current() {
        Ok(runtime) => drop(runtime.spawn(quiet(future))),
        Err(_) => future.await,
    }
}
