//! Creates a subscription, or resumes one.

use sea_orm::DatabaseConnection;

use super::error::DatabaseBusError;
use crate::{
    db::StoreError,
    fault::{FaultPoint, reach},
    store::{
        migrations::check_outbox,
        outbox::{debezium, history, subscriptions},
    },
    transport::{ConsumerInfo, Subscription},
};

const MAX_NAME_CHARS: usize = 255;

/// Returns the consumer's subscription. Every step can be repeated, also concurrently.
pub(super) async fn subscribe(
    db: &DatabaseConnection,
    consumer: &ConsumerInfo,
) -> Result<Subscription, DatabaseBusError> {
    let ConsumerInfo { name, inbox_id, .. } = consumer;
    if !(1..=MAX_NAME_CHARS).contains(&name.chars().count()) || name.contains('\0') {
        return Err(DatabaseBusError::InvalidName(name.clone()));
    }
    check_outbox(db).await?;
    // Read first, because the first subscription lets a waiting relay publish.
    let oldest_published = Box::pin(history::oldest_published(db)).await?;
    let mut is_complete = false;
    if subscriptions::find(db, name).await?.is_none() {
        Box::pin(create(db, consumer)).await?;
        is_complete = oldest_published.is_none() && !subscriptions::may_have_missed_events(db, name).await?;
    }
    if !inbox_id.is_empty() {
        subscriptions::claim(db, name, inbox_id).await?;
    }
    let found = subscriptions::find(db, name).await?;
    let subscription = found.ok_or_else(|| DatabaseBusError::Unsubscribed(name.clone()))?;
    if !inbox_id.is_empty() && subscription.inbox_id != *inbox_id {
        return Err(DatabaseBusError::OtherInbox(name.clone()));
    }
    Ok(Subscription { log: db.clone(), id: subscription.id, oldest_published, is_complete })
}

async fn create(db: &DatabaseConnection, consumer: &ConsumerInfo) -> Result<(), DatabaseBusError> {
    if let Some(slot) = debezium::slot(db).await? {
        return Err(DatabaseBusError::OtherTransport(slot));
    }
    if let Some(relay) = subscriptions::broker_relay(db).await? {
        return Err(DatabaseBusError::OtherTransport(relay));
    }
    subscriptions::create(db, &consumer.name).await?;
    Ok(reach(FaultPoint::AfterSubscription).await.map_err(StoreError::from)?)
}
