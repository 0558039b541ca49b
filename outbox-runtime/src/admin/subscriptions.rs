//! Listing and removing subscriptions to the database transport.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
use crate::{
    db::{StoreError, autocommit},
    store::{
        outbox::{
            deliveries::delete_orphans,
            subscriptions::{find, remove},
        },
        stats::subscriptions::{SubscriptionInfo, list},
    },
};

/// Lists the subscriptions to the [database transport](crate::transport::DatabaseBus), ordered by consumer.
///
/// It counts the queued events, which takes time proportional to their number.
///
/// # Errors
/// Returns [`StoreError`] if the outbox tables are missing or the query fails.
pub async fn subscriptions(db: &DatabaseConnection) -> Result<Vec<SubscriptionInfo>, StoreError> {
    list(db).await
}

/// Removes the subscription of a stopped consumer and records this in the audit log. Returns the number of queued
/// events that were discarded.
///
/// The inbox is not changed. If the consumer starts again, it subscribes anew and reads the discarded events from
/// the log. If this call is interrupted, the next one deletes the remaining events.
///
/// # Errors
/// Returns [`AdminError::NotSubscribed`], [`AdminError::SubscriptionInUse`] while an instance has a current heartbeat,
/// [`AdminError::InvalidAudit`] or [`AdminError::Store`].
pub async fn unsubscribe(db: &DatabaseConnection, consumer: &str, audit: Audit<'_>) -> Result<u64, AdminError> {
    audit.validate()?;
    autocommit::check_enabled(db).await?;
    let is_removed = Box::pin(remove(db, consumer, audit.actor, audit.reason)).await?;
    let discarded = Box::pin(delete_orphans(db)).await?;
    if is_removed {
        Ok(discarded)
    } else if find(db, consumer).await?.is_some() {
        Err(AdminError::SubscriptionInUse(consumer.to_owned()))
    } else {
        Err(AdminError::NotSubscribed(consumer.to_owned()))
    }
}
