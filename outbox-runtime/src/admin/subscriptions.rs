//! Listing and removing subscriptions to the database transport, and closing its feed.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
use crate::{
    db::{StoreError, autocommit},
    store::{
        outbox::subscriptions as store,
        stats::subscriptions::{SubscriptionInfo, list},
    },
};

/// Lists the subscriptions to the [database transport](crate::transport::DatabaseBus), ordered by consumer.
///
/// It counts the pending events, which takes time proportional to their number.
///
/// # Errors
/// Returns [`StoreError`] if the outbox tables are missing or the query fails.
pub async fn subscriptions(db: &DatabaseConnection) -> Result<Vec<SubscriptionInfo>, StoreError> {
    list(db).await
}

/// Removes the subscription of a stopped consumer and records this in the audit log. Returns its discarded
/// [backlog](SubscriptionInfo::backlog).
///
/// The inbox is not changed. If the consumer starts again, it subscribes anew and reads the discarded events from
/// the log, unless cleanup has deleted them.
///
/// # Errors
/// Returns [`AdminError::NotSubscribed`], [`AdminError::SubscriptionInUse`] while an instance has a current heartbeat,
/// [`AdminError::InvalidAudit`] or [`AdminError::Store`].
pub async fn unsubscribe(db: &DatabaseConnection, consumer: &str, audit: Audit<'_>) -> Result<u64, AdminError> {
    audit.validate_for(db)?;
    autocommit::check_enabled(db).await?;
    let found = Box::pin(list(db)).await?.into_iter().find(|found| found.consumer == consumer);
    let backlog = found.ok_or_else(|| AdminError::NotSubscribed(consumer.to_owned()))?.backlog;
    let is_removed = Box::pin(store::remove(db, consumer, audit.actor, audit.reason)).await?;
    if is_removed { Ok(backlog) } else { Err(AdminError::SubscriptionInUse(consumer.to_owned())) }
}

/// Closes the feed for a [move to a broker](crate::transport::DatabaseBus#moving-to-a-broker), and records this in the
/// audit log. Does nothing if it is closed. If this call is interrupted, repeat it.
///
/// Consumers read the rest of the feed, while further events wait in the outbox. Relays can start, and publish once no
/// [subscription](subscriptions()) has a backlog.
///
/// # Errors
/// Returns [`AdminError::InvalidAudit`] or [`AdminError::Store`].
pub async fn close_feed(db: &DatabaseConnection, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    autocommit::check_enabled(db).await?;
    Ok(Box::pin(store::close_feed(db, audit.actor, audit.reason)).await?)
}

/// Undoes [`close_feed`], and records this in the audit log. Does nothing if the feed is open.
///
/// First stop all relays, keep them from restarting, and [reset the owner](super::reset_owner). If a relay has claimed
/// lanes since the feed was closed, consumers read the events since then from the log when they start. A consumer whose
/// subscription was removed reads the whole log.
///
/// # Errors
/// Returns [`AdminError::FeedNotReopened`] if one of those steps is missing, events are held or Debezium is enabled,
/// and otherwise [`AdminError::InvalidAudit`] or [`AdminError::Store`].
pub async fn reopen_feed(db: &DatabaseConnection, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    autocommit::check_enabled(db).await?;
    let obstacle = Box::pin(store::reopen_feed(db, audit.actor, audit.reason)).await?;
    obstacle.map_or(Ok(()), |obstacle| Err(AdminError::FeedNotReopened(obstacle)))
}
