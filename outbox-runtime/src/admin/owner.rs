//! Resetting the record of the service that owns an outbox.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
use crate::store::outbox::owner::{delete_owner, find_lease_holder};

/// Forgets the outbox's name and destination, and records this in the audit log. Logs nothing if there are none.
///
/// The next relay that starts, or that has found an unknown broker, records its own. Use this to switch brokers, or to
/// accept one that has lost its data. This requires `SELECT` on `outbox_lanes`, `DELETE` on `outbox_owner` and `INSERT`
/// on `outbox_audit`.
///
/// # Errors
/// Returns [`AdminError::Refused`] while a relay owns lanes, because two brokers would then each receive some of the
/// events. Otherwise returns [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn reset_owner(db: &DatabaseConnection, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    // A relay that has found an unknown broker keeps its heartbeat, but releases its lanes and can keep running.
    if let Some(relay) = find_lease_holder(db).await? {
        return Err(AdminError::Refused(format!(
            "cannot reset the owner: relay `{relay}` publishes this outbox; stop the relays that own lanes, or wait \
             for their leases to expire if they have crashed"
        )));
    }
    Ok(delete_owner(db, audit.actor, audit.reason).await?)
}
