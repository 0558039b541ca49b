//! Marking a database as a copy of another.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, migrations::installed_schemas, repair::Audit};
use crate::{db::StoreError, store::copy};

/// Marks the database as a copy, or removes the mark, and records any change in the audit log. Deletes nothing.
///
/// Services, consumers, relays and replays start on a copy only if the environment variable `OUTBOX_COPY` is set, and
/// then run no effects. The value `offline` allows only the database transport, and `own-broker` also allows brokers.
/// A process with this variable does not start on an unmarked database. Call this as the owner of the tables.
///
/// With `offline`, the transport's source must not be wrapped. A copy never publishes to webhooks, or through a custom
/// publisher that does not describe its destination with `Destination::broker`. A handler of `on_with_effects` receives
/// `EffectOutcome::DatabaseCopy`, even if the original had completed the calls.
///
/// A fresh copy has the heartbeats of the original's instances, which last for minutes if they were idle. This call then
/// shortens them and fails, and succeeds when it is repeated 30 seconds later.
///
/// # Errors
/// Returns [`AdminError::InUse`], [`AdminError::Invalid`] or [`AdminError::Store`].
#[doc(alias("staging", "OUTBOX_COPY"))]
pub async fn set_copy(db: &DatabaseConnection, is_copy: bool, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    let schemas = installed_schemas(db).await?;
    if schemas.is_empty() {
        return Err(StoreError::NotMigrated.into());
    }
    for schema in &schemas {
        copy::challenge(db, *schema).await?;
    }
    for schema in &schemas {
        if copy::is_in_use(db, *schema).await? {
            return Err(AdminError::InUse(
                "cannot mark the database: a relay or consumer is running; stop it, or after a restore repeat \
                 this in 30 seconds"
                    .into(),
            ));
        }
    }
    Ok(copy::set(db, &schemas, is_copy, [audit.actor, audit.reason]).await?)
}
