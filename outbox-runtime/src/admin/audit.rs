//! The actor and the reason that an operator gives for a change.

use sea_orm::DatabaseConnection;

use super::error::AdminError;
use crate::db::{StoreError, check_not_nested};

/// The actor and reason of a repair, stored in `outbox_audit` or `outbox_consumer_repairs`.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Audit<'a> {
    /// The person or process that makes the repair.
    pub actor: &'a str,
    /// The reason for the repair.
    pub reason: &'a str,
}

impl<'a> Audit<'a> {
    /// Creates an audit entry.
    pub const fn new(actor: &'a str, reason: &'a str) -> Self {
        Self { actor, reason }
    }

    /// Checks that both fields can be stored. Repairs do this automatically.
    ///
    /// # Errors
    /// Returns [`AdminError::Invalid`] if a field is blank or contains U+0000.
    pub fn validate(&self) -> Result<(), AdminError> {
        let is_valid = |text: &str| !text.trim().is_empty() && !text.contains('\0');
        if is_valid(self.actor) && is_valid(self.reason) {
            Ok(())
        } else {
            Err(AdminError::Invalid("actor and reason must not be blank or contain U+0000".into()))
        }
    }

    /// Like [`validate`](Self::validate), and also refuses a change on `db` inside one of its handlers or transactions.
    pub(crate) fn validate_for(&self, db: &DatabaseConnection) -> Result<(), AdminError> {
        self.validate()?;
        Ok(check_not_nested(db).map_err(StoreError::from)?)
    }
}
