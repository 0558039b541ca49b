//! Creates a subscription, or resumes one.

use sea_orm::DatabaseConnection;

use super::error::DatabaseTransportError;
use crate::{
    db::{StoreError, with_timeout, without_deadlines},
    fault::{FaultPoint, reach},
    store::{
        migrations::check_outbox,
        outbox::{feed_writer, history, history::SCAN_TIMEOUT, subscriptions},
    },
    transport::{ConsumerInfo, Subscription},
};

const MAX_NAME_CHARS: usize = 255;

/// Returns the consumer's subscription. Every step can be repeated, also concurrently.
pub(crate) async fn subscribe(
    db: &DatabaseConnection,
    consumer: &ConsumerInfo,
) -> Result<Subscription, DatabaseTransportError> {
    let ConsumerInfo { name, inbox_id, .. } = consumer;
    if !(1..=MAX_NAME_CHARS).contains(&name.chars().count()) || name.contains('\0') {
        return Err(DatabaseTransportError::InvalidName(name.clone()));
    }
    check_outbox(db).await?;
    match feed_writer::check_settings(db).await {
        Err(error @ StoreError::Setting { .. }) => return Err(DatabaseTransportError::Setting(error)),
        result => result?,
    }
    let is_new = subscriptions::find(db, name).await?.is_none();
    // Read first, because events are published once a subscription exists.
    let is_first = is_new && !history::has_published(db).await?;
    if is_new {
        create(db, consumer).await?;
    }
    if !inbox_id.is_empty() {
        subscriptions::claim(db, name, inbox_id).await?;
    }
    let found = subscriptions::find(db, name).await?;
    let subscription = found.ok_or_else(|| DatabaseTransportError::Unsubscribed(name.clone()))?;
    if !inbox_id.is_empty() && subscription.inbox_id != *inbox_id {
        return Err(DatabaseTransportError::OtherInbox(name.clone()));
    }
    let is_complete = is_first && subscription.next_position == 1;
    Ok(Subscription { log: db.clone(), id: subscription.id, is_complete })
}

async fn create(db: &DatabaseConnection, consumer: &ConsumerInfo) -> Result<(), DatabaseTransportError> {
    if let Some(problem) = subscriptions::find_broker(db).await? {
        return Err(DatabaseTransportError::OtherTransport(problem));
    }

    // A source that is read without a consumer never catches up.
    let protects_log = !consumer.inbox_id.is_empty();
    with_timeout(SCAN_TIMEOUT, without_deadlines(subscriptions::create(db, &consumer.name, protects_log))).await?;
    Ok(reach(FaultPoint::AfterSubscription).await.map_err(StoreError::from)?)
}
