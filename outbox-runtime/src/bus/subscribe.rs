//! Creates a subscription, or resumes one.

use sea_orm::DatabaseConnection;

use super::error::DatabaseBusError;
use crate::{
    db::StoreError,
    fault::{FaultPoint, reach},
    store::{
        migrations::check_outbox,
        outbox::{debezium, history, lanes, replays::LogPosition, subscriptions},
    },
    transport::{ConsumerInfo, StartFrom},
};

const MAX_NAME_CHARS: usize = 255;

/// Returns the ID of the consumer's subscription. Every step can be repeated, also concurrently.
pub(super) async fn subscribe(db: &DatabaseConnection, consumer: &ConsumerInfo) -> Result<i64, DatabaseBusError> {
    let ConsumerInfo { name, inbox_id, .. } = consumer;
    if !(1..=MAX_NAME_CHARS).contains(&name.chars().count()) || name.contains('\0') {
        return Err(DatabaseBusError::InvalidName(name.clone()));
    }
    check_outbox(db).await?;
    if subscriptions::find(db, name).await?.is_none() {
        Box::pin(create(db, consumer)).await?;
    }
    if !inbox_id.is_empty() {
        subscriptions::claim(db, name, inbox_id).await?;
    }
    let found = subscriptions::find(db, name).await?;
    let subscription = found.ok_or_else(|| DatabaseBusError::Unsubscribed(name.clone()))?;
    if !inbox_id.is_empty() && subscription.inbox_id != *inbox_id {
        return Err(DatabaseBusError::OtherInbox(name.clone()));
    }
    if subscription.is_new {
        // A pending event may have been published just before the subscription existed. The backfill omits pending
        // events, so make the relays publish them again.
        Box::pin(lanes::revoke_busy(db)).await?;
        let cursor = history::exists(db).await?.then(LogPosition::default);
        subscriptions::save_backfill(db, name, subscription.id, cursor.as_ref()).await?;
        if cursor.is_some() {
            tracing::warn!(
                consumer = name.as_str(),
                "a new subscription receives earlier events as history; redeliver them if their effects must run"
            );
        }
    }
    Ok(subscription.id)
}

async fn create(db: &DatabaseConnection, consumer: &ConsumerInfo) -> Result<(), DatabaseBusError> {
    if let Some(slot) = debezium::slot(db).await? {
        return Err(DatabaseBusError::OtherTransport(slot));
    }
    if let Some(relay) = subscriptions::broker_relay(db).await? {
        return Err(DatabaseBusError::OtherTransport(relay));
    }
    let backfills = consumer.start_from == StartFrom::Beginning;
    if backfills && !consumer.accepts_gaps {
        let expired = history::find_expired(db).await?;
        // Events that expired after another instance had subscribed are in the queue.
        if let Some((sequence_name, sequence_id)) = expired
            && subscriptions::find(db, &consumer.name).await?.is_none()
        {
            return Err(DatabaseBusError::HistoryExpired { sequence_name, sequence_id });
        }
    }
    subscriptions::create(db, &consumer.name, backfills).await?;
    Ok(reach(FaultPoint::AfterSubscription).await.map_err(StoreError::from)?)
}
