//! Creates a subscription, or resumes one. Also prepares the feed for a tail, which has none.

use sea_orm::DatabaseConnection;

use super::error::DatabaseTransportError;
use crate::{
    db::{StoreError, with_timeout, without_deadlines},
    fault::{FaultPoint, reach},
    store::{
        migrations::check_outbox,
        outbox::{feed, feed_writer, history, history::SCAN_TIMEOUT, owner, subscriptions},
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

/// Makes sure that the feed exists. With `may_claim`, also makes events reach it, unless they go to a broker instead.
pub(crate) async fn prepare_tail(db: &DatabaseConnection, may_claim: bool) -> Result<(), StoreError> {
    if subscriptions::feed_state(db).await?.receives_events() {
        Ok(())
    } else if may_claim && !owner::is_claimed(db).await? && subscriptions::find_broker(db).await?.is_none() {
        with_timeout(SCAN_TIMEOUT, without_deadlines(subscriptions::create_for_live(db))).await
    } else {
        feed::initialize(db).await
    }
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
