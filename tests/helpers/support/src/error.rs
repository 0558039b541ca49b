//! The error type of transaction closures in tests, and an assertion for errors.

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

/// Asserts the variant of an error, and that its message contains each of the parts.
///
/// The second argument has the form `AdminError::Refused`, or `Err(AdminError::Refused)` for a result.
#[macro_export]
macro_rules! assert_error {
    ($result:expr, Err($variant:path), $($part:expr),+ $(,)?) => {
        match &$result {
            Err(error) => $crate::assert_error!(*error, $variant, $($part),+),
            Ok(_) => panic!("expected {}, but the call succeeded", stringify!($variant)),
        }
    };
    ($error:expr, $variant:path, $($part:expr),+ $(,)?) => {{
        let error = &$error;
        assert!(matches!(error, $variant(message) if $(message.contains($part))&&+), "{error:?}");
    }};
}
