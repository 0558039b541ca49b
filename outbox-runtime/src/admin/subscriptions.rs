//! Listing and removing subscriptions to the database transport, and retiring the feed or the relay beside it.

use sea_orm::DatabaseConnection;

use super::{error::AdminError, repair::Audit};
use crate::{
    db::{StoreError, autocommit},
    store::{
        outbox::{fanout, producer, subscriptions as store},
        stats::{
            consumers,
            subscriptions::{SubscriptionInfo, list},
        },
    },
    telemetry::shell_word,
};

/// Lists the subscriptions to the [database transport](crate::transport::DatabaseTransport), ordered by consumer.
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
/// The inbox is not changed. If the consumer starts again, it resubscribes and reads the discarded events from
/// the log, unless cleanup has deleted them.
///
/// An idle instance that runs alone writes no heartbeats, so its crash may not have been noticed. This call then asks
/// it for one, and succeeds when it is repeated 30 seconds later.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::InUse`] while an instance has a current heartbeat,
/// [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn unsubscribe(db: &DatabaseConnection, consumer: &str, audit: Audit<'_>) -> Result<u64, AdminError> {
    audit.validate_for(db)?;
    autocommit::check_enabled(db).await?;
    let found = list(db).await?.into_iter().find(|found| found.consumer == consumer);
    let backlog = found.ok_or_else(|| AdminError::not_subscribed(consumer))?.backlog;
    let is_removed = store::remove(db, consumer, audit.actor, audit.reason).await?;
    if is_removed { Ok(backlog) } else { Err(AdminError::subscription_in_use(consumer)) }
}

/// Stops keeping events for a relay that ran beside the feed (`RelayBuilder::beside_feed`), forgets its
/// destination, and records this in the audit log. Returns the number of events that the broker will not receive.
///
/// First deploy a release without the relay, because starting it undoes this call. With `discard_backlog`, its pending
/// and held events are given up. They stay in the log, and the feed is not affected. If the call is cancelled while it
/// discards them, the feed's readers finish that.
///
/// # Errors
/// Returns [`AdminError::Refused`] if the outbox does not have both, if a consumer in this database reads its
/// events from the broker, if a relay is running, or if it has a backlog and `discard_backlog` is `false`.
/// Otherwise returns [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn retire_relay(db: &DatabaseConnection, discard_backlog: bool, audit: Audit<'_>) -> Result<u64, AdminError> {
    audit.validate_for(db)?;
    autocommit::check_enabled(db).await?;
    if store::feed_state(db).await?.has_fanout {
        let producer_id = producer::id(db).await?;
        let inputs = consumers::inputs(db).await?;
        if let Some(name) = inputs.iter().find(|one| one.needs_relay_of(&producer_id)).map(|one| &one.consumer) {
            let quoted = shell_word(name);
            return Err(AdminError::not_retired(&format!(
                "consumer `{name}` reads this outbox through the broker; switch it to the feed, or stop it and run \
                 `outbox consumers remove {quoted} --reason TEXT`"
            )));
        }
    }
    fanout::retire_relay(db, discard_backlog, audit.actor, audit.reason)
        .await?
        .map_err(|reason| AdminError::not_retired(&reason))
}

/// Stops adding events to a feed that ran beside a relay (`RelayBuilder::beside_feed`), and records this
/// in the audit log. Relays continue with their backlog, once they have claimed their lanes again.
///
/// First deploy a release without `publish_to` and `beside_feed`, because starting such a relay undoes this call.
///
/// # Errors
/// Returns [`AdminError::Refused`] if the outbox does not have both, or until every subscription has been
/// [removed](unsubscribe). Otherwise returns [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn retire_feed(db: &DatabaseConnection, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    autocommit::check_enabled(db).await?;
    fanout::retire_feed(db, audit.actor, audit.reason).await?.map_err(|reason| AdminError::not_retired(&reason))
}
