//! Creates a subscription, or resumes one.

use sea_orm::DatabaseConnection;

use super::error::DatabaseBusError;
use crate::{
    db::StoreError,
    fault::{FaultPoint, reach},
    store::{
        migrations::check_outbox,
        outbox::{debezium, deliveries, history, joining, lanes, replays::LogPosition, subscriptions},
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
        Box::pin(prepare(db, consumer, subscription.id)).await?;
    }
    Ok(subscription.id)
}

async fn prepare(db: &DatabaseConnection, consumer: &ConsumerInfo, id: i64) -> Result<(), DatabaseBusError> {
    // A pending event may have been published just before the subscription existed. The backfill omits pending events,
    // so make the relays publish them again.
    lanes::revoke_busy(db).await?;
    joining::wait_for_relays(db, id).await?;
    Box::pin(joining::restore_order(db, id)).await?;
    // Retention continued until the subscription existed. It may also have resumed, if another instance was faster.
    if let Some(error) = find_expired(db, consumer).await?
        && (subscriptions::cancel(db, id).await? || subscriptions::find(db, &consumer.name).await?.is_none())
    {
        Box::pin(deliveries::delete_orphans(db)).await?;
        return Err(error);
    }
    let backfills = consumer.start_from == StartFrom::Beginning && history::exists(db).await?;
    let cursor = backfills.then(LogPosition::default);
    subscriptions::save_backfill(db, &consumer.name, id, cursor.as_ref()).await?;
    if backfills {
        tracing::warn!(
            consumer = consumer.name.as_str(),
            "a new subscription receives earlier events as history; redeliver them if their effects must run"
        );
    }
    Ok(())
}

/// Returns the error to report if the log lacks history that the consumer needs.
async fn find_expired(
    db: &DatabaseConnection,
    consumer: &ConsumerInfo,
) -> Result<Option<DatabaseBusError>, StoreError> {
    if consumer.start_from != StartFrom::Beginning || consumer.accepts_gaps {
        return Ok(None);
    }
    let expired = history::find_expired(db).await?;
    Ok(expired.map(|(sequence_name, sequence_id)| DatabaseBusError::HistoryExpired { sequence_name, sequence_id }))
}

async fn create(db: &DatabaseConnection, consumer: &ConsumerInfo) -> Result<(), DatabaseBusError> {
    if let Some(slot) = debezium::slot(db).await? {
        return Err(DatabaseBusError::OtherTransport(slot));
    }
    if let Some(relay) = subscriptions::broker_relay(db).await? {
        return Err(DatabaseBusError::OtherTransport(relay));
    }
    // Events that expired after another instance had subscribed are in the queue.
    if let Some(error) = find_expired(db, consumer).await?
        && subscriptions::find(db, &consumer.name).await?.is_none()
    {
        return Err(error);
    }
    subscriptions::create(db, &consumer.name).await?;
    Ok(reach(FaultPoint::AfterSubscription).await.map_err(StoreError::from)?)
}
