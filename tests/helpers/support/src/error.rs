//! The error type of transaction closures in tests.

use outbox_runtime::{
    TxError,
    aggregate::{IdempotencyError, LoadError, SaveError, find_cause},
};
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
    Db(DbErr),
    #[error("idempotent request failed")]
    Idempotency(#[from] IdempotencyError),
    /// Requests a rollback.
    #[error("rolled back on purpose")]
    OnPurpose,
}

impl From<DbErr> for Failed {
    fn from(error: DbErr) -> Self {
        let cause = find_cause::<TxError>(&error).cloned();
        cause.map_or(Self::Db(error), Self::Tx)
    }
}
