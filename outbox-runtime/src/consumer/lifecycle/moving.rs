//! Moves a consumer from the feed to a broker, and back.
//!
//! The feed takes precedence: instances on the broker stand by while one reads the feed, so overlapping releases never
//! compete. The broker may lack events from before the relay or the consumer's queue existed. An instance therefore
//! connects first, and then catches up on everything that the subscription has not acknowledged.
//!
//! The subscription stays where it was. It has every later event, so a return needs no catch-up.

use crate::{
    consumer::{history::logs::Logs, instance::shared::Instance},
    db::StoreError,
    store::{
        inbox::{instances::ConsumerState, registry::Entry},
        outbox::{producer, segments, subscriptions},
    },
    transport::Subscription,
};

const HAS_NO_RELAY: &str = "it cannot move to a broker, because no relay publishes its outbox; add `publish_to` to \
    that service. If it needs no further events of that outbox, run `outbox subscriptions remove NAME --reason TEXT`";

/// Records that this instance reads the feed, which undoes a move.
pub(super) async fn join_feed(instance: &Instance, subscription: &Subscription) -> Result<Entry, StoreError> {
    let Instance { db, store, .. } = instance;
    let producer_id = producer::id(&subscription.log).await?;
    store.heartbeat.set_reads_feed(db).await?;
    let change = |entry: &mut Entry| entry.record.join_feed(&producer_id, subscription.id, entry.now);
    store.registry.update(db, &change).await
}

/// Begins the catch-up of a move, or returns the state in which the instance waits. Its source must have connected.
pub(super) async fn leave_feed(instance: &Instance, entry: &mut Entry) -> Result<Option<ConsumerState>, StoreError> {
    let Instance { name, db, store, .. } = instance;
    if store.heartbeat.has_feed_reader(db).await? {
        return Ok(Some(ConsumerState::Standby));
    }
    let id = entry.record.subscription;
    let producer_id = entry.record.feed_producer.clone().unwrap_or_default();
    let logs = Logs::open(instance, &entry.record, None).await?;
    let Some(log) = logs.by_id().get(&producer_id) else {
        let reason = format!("it needs the log of producer `{producer_id}` to move to a broker; pass it to `log`");
        return wait(instance, entry, &reason).await;
    };
    let mut unread = None;
    if let Some(subscription) = subscriptions::find(log, name).await?.filter(|found| Some(found.id) == id) {
        if !subscriptions::feed_state(log).await?.has_fanout {
            return wait(instance, entry, HAS_NO_RELAY).await;
        }
        unread = Some(segments::unread(log, subscription.next_position).await?);
    }
    let measured_at = entry.now;
    let change = |stored: &mut Entry| {
        if stored.record.subscription == id {
            stored.record.leave_feed(logs.ids(), unread.clone(), measured_at);
        }
    };
    *entry = store.registry.update(db, &change).await?;
    Ok(None)
}

async fn wait(instance: &Instance, entry: &mut Entry, reason: &str) -> Result<Option<ConsumerState>, StoreError> {
    if entry.record.waiting.as_deref() != Some(reason) {
        let before = entry.record.clone();
        let change = |stored: &mut Entry| {
            if stored.record == before {
                stored.record.waiting = Some(reason.to_owned());
            }
        };
        *entry = instance.store.registry.update(&instance.db, &change).await?;
    }
    Ok(Some(ConsumerState::Waiting))
}
