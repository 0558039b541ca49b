//! Resetting the record of the service that owns an outbox.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
use crate::store::outbox::owner::delete_owner;

/// Forgets the outbox's name and destination, and records this in the audit log. Does nothing if none are recorded.
///
/// The next relay that starts, or that has found an unknown broker, records its own. Use this to switch brokers, or to
/// accept one that has lost its data. First stop the relays that use any other broker. This requires `DELETE` on
/// `outbox_owner` and `INSERT` on `outbox_audit`.
///
/// # Errors
/// Returns [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn reset_owner(db: &DatabaseConnection, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    Ok(delete_owner(db, audit.actor, audit.reason).await?)
}
