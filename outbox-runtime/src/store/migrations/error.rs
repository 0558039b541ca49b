//! The error of a migration.

use sea_orm::DbErr;

use crate::{
    db::{StoreError, TxError, is_permission_denied},
    event::DuplicateEventError,
    telemetry,
};

/// An error from [`migrate`](crate::migrate). Converts into [`DbErr`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MigrateError {
    /// The database conflicts with this program. For example, an unrelated table has one of the library's names, the
    /// tables match no released format or are not in the [named schema](crate::MigrateOptions::schema), the role may not
    /// change them, or the outbox belongs to another service. The message gives the remedy.
    #[error("{0}")]
    Refused(String),
    /// The name of the schema, the number of lanes or the format is invalid.
    #[error("{0}")]
    InvalidConfig(String),
    /// Two structs in the program emit the same event type and version. Use one struct, or change the `type` of one.
    /// Only `migrate` and the startup of a relay or service detect this, within their own binary.
    #[error(transparent)]
    DuplicateEvent(#[from] DuplicateEventError),
    /// A statement failed, or this build can neither use nor upgrade the schema's revision.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl MigrateError {
    pub(super) fn still_running(process: &str) -> Self {
        Self::Refused(format!(
            "cannot upgrade from format 0: a {process} is still using the tables; stop every process of the previous \
             release and try again (see \"Upgrading\" in the guide)"
        ))
    }

    /// Adds the remedy if the role lacks a privilege that only the owner of the tables should have.
    pub(crate) fn with_owner_hint(self) -> Self {
        match self {
            Self::Store(StoreError::Db(error)) if is_permission_denied(&error) => Self::Refused(format!(
                "cannot migrate: the database role lacks a required privilege ({error}); run `outbox migrate` as the \
                 role that owns the tables, and then apply the grants (see \"Database privileges\" in the guide)"
            )),
            error => error,
        }
    }

    pub(super) fn missing_version(table: &str) -> Self {
        Self::Refused(format!(
            "cannot migrate: `{table}` is empty, as after a `TRUNCATE` or restoring a schema-only dump; in a test, \
             call `outbox_runtime::testing::reset`; otherwise restore the data too, or drop the empty tables of \
             outbox-runtime and try again"
        ))
    }
}

/// Returns the underlying database error if there is one, and [`DbErr::Migration`] otherwise.
impl From<MigrateError> for DbErr {
    fn from(error: MigrateError) -> Self {
        match error {
            MigrateError::Store(StoreError::Db(error) | StoreError::Tx(TxError::Begin(error))) => error,
            error => Self::Migration(telemetry::chain(&error)),
        }
    }
}
