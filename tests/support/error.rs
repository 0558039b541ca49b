//! The error type of transaction closures in tests.

use outbox_runtime::{IdempotencyError, LoadError, SaveError, TxError};
use sea_orm::DbErr;

#[derive(Debug, thiserror::Error)]
pub enum Failed {
    #[error(transparent)]
    Save(#[from] SaveError),
    #[error(transparent)]
    Load(#[from] LoadError),
    #[error(transparent)]
    Tx(#[from] TxError),
    #[error(transparent)]
    Request(#[from] IdempotencyError),
    #[error(transparent)]
    Db(#[from] DbErr),
    /// Requests a rollback.
    #[error("rolled back on purpose")]
    OnPurpose,
}
