//! Commits a change together with its audit entry.

use sea_orm::{ConnectionTrait as _, DatabaseConnection, Statement};

use super::{
    error::{StoreError, TxError},
    transaction::guard::{begin, read_committed},
};

/// Runs `changes` in one transaction, followed by `entry` if they affect a row. Returns whether they did.
pub(crate) async fn execute_audited(
    db: &DatabaseConnection,
    changes: Vec<Statement>,
    entry: Statement,
) -> Result<bool, StoreError> {
    let tx = begin(db, read_committed(db)).await?;
    let mut is_changed = false;
    for change in changes {
        is_changed |= tx.execute_raw(change).await?.rows_affected() > 0;
    }
    if is_changed {
        tx.execute_raw(entry).await?;
    }
    tx.commit().await.map_err(TxError::from_commit)?;
    Ok(is_changed)
}
