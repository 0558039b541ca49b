//! Publishing an event type that was local.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
use crate::{event::excerpt, store::outbox::local_types};

/// Lets relays and replays publish an event type that the outbox has recorded as local, and adds an audit entry.
///
/// First remove `local` from the type in every process, or the next one that starts records it again. Events that were
/// saved with `local` stay withheld. Each former name of a type is recorded separately. This requires `SELECT` and
/// `DELETE` on `outbox_local_types`, and `INSERT` on `outbox_audit`.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn publish_event_type(db: &DatabaseConnection, event_type: &str, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    let was_local = local_types::remove(db, event_type, audit.actor, audit.reason).await?;
    if was_local {
        Ok(())
    } else {
        Err(AdminError::NotFound(format!(
            "event type `{event_type}` is not recorded as local; `outbox doctor` lists the local types",
            event_type = excerpt(event_type)
        )))
    }
}
