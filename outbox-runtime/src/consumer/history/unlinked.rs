//! Decides how long a reader waits at an event type that its program does not link.
//!
//! Only a new type is worth a wait. An old one comes from SQL or from another program, and the reader has been passing
//! it. The inbox shows that for the aggregates that the reader reads, and the log shows it for the others.

use std::{collections::HashSet, sync::Arc, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::time::timeout;

use crate::{
    consumer::{base::types::key_of, instance::shared::Instance},
    db::StoreError,
    event::{ANY_EVENT_TYPE, Envelope},
    store::{
        inbox::{
            lookup,
            record::{BEGINNING, Record, Wait},
            registry::Entry,
            states::RebuildReason,
        },
        outbox::{history, search},
        stats::passed::{self, Search, Searches},
    },
};

/// The log has no index by type, so the search for a new one could otherwise read years of events.
const SEARCH_LIMIT: Duration = Duration::from_secs(3);

/// Stores the deadline of the event's type, and returns the new row. The caller must have no transaction.
pub(crate) fn set_deadline<'a>(
    instance: &'a Instance,
    event: &'a Envelope,
) -> BoxFuture<'a, Result<Entry, StoreError>> {
    Box::pin(async move {
        let Instance { db, store, .. } = instance;
        let Entry { record, now, .. } = store.registry.load(db).await?;
        let start = event.context.occurred_at.min(now);
        let is_new = record.unlinked.has_deadline(&event.event_type) || {
            let searching = is_old(instance, &record, event, record.unlinked.old_until(start));
            !timeout(SEARCH_LIMIT, searching).await.unwrap_or(Ok(false))?
        };
        let change = |entry: &mut Entry| entry.record.unlinked.decide(event, is_new.then_some(start));
        store.registry.update(db, &change).await
    })
}

/// Removes the events that wait for a newer release from an atomic rebuild, and those that must not overtake them. The
/// catch-up that follows the rebuild waits at them.
pub(crate) fn remove_awaited<'a>(
    instance: &'a Instance,
    entry: &'a Entry,
    events: Vec<Arc<Envelope>>,
    is_handled: &'a (dyn Fn(&Envelope) -> bool + Sync),
) -> BoxFuture<'a, Result<Vec<Arc<Envelope>>, StoreError>> {
    Box::pin(async move {
        let mut entry = entry.clone();
        let mut waiting = HashSet::new();
        let mut kept = Vec::with_capacity(events.len());
        for event in events {
            // The record does not list the types of a raised version yet.
            if entry.record.wait_at(&event) != Wait::Never
                && !instance.config.knows_event_type(&event.event_type)
                && !is_handled(&event)
            {
                if entry.record.wait_at(&event) == Wait::Undecided {
                    entry = set_deadline(instance, &event).await?;
                }
                if !entry.record.wait_at(&event).is_over(entry.now) {
                    if instance.config.keeps_feed_order() {
                        break;
                    }
                    waiting.insert(key_of(&event));
                }
            }
            if waiting.is_empty() || !waiting.contains(&key_of(&event)) {
                kept.push(event);
            }
        }
        Ok(kept)
    })
}

/// Returns whether `reason` is an added type whose earlier events need no rebuild, because the projection has
/// passed none of them. It has been waiting for this release, or has not reached them yet.
pub(crate) fn is_unread<'a>(
    instance: &'a Instance,
    record: &'a Record,
    reason: &'a RebuildReason,
) -> BoxFuture<'a, Result<bool, StoreError>> {
    Box::pin(async move {
        let Instance { db, config, store, feed, .. } = instance;
        let (RebuildReason::AddedType { event_type: name }, Some(log)) = (reason, feed.get()) else { return Ok(false) };
        let Some(added_at) = record.coverage.handles_since(name) else { return Ok(false) };
        if name == ANY_EVENT_TYPE || !config.logs.is_empty() {
            return Ok(false);
        }
        let recent = Search::new(added_at);
        if history::exists(log, "event_type", name, recent.since()).await? {
            return Ok(false);
        }
        let mut searches = Searches::from([(name.clone(), recent)]);
        passed::count(db, &store.registry.load(db).await?, Some(log), &mut searches).await?;
        // Expiry is checked last, because cleanup can delete the only match during the search.
        Ok(searches.values().all(Search::is_empty) && !history::expired(log, BEGINNING).await?.contains_key(name))
    })
}

/// Returns whether the reader has passed the event's type, or the log has had it since `until` at the latest.
async fn is_old(
    instance: &Instance,
    record: &Record,
    event: &Envelope,
    until: DateTime<Utc>,
) -> Result<bool, StoreError> {
    let name = event.event_type.as_str();
    if record.verification.has_expired_unhandled(name)
        || lookup::has_unhandled(&instance.db, &instance.name, name).await?
    {
        return Ok(true);
    }
    if let Some(log) = instance.feed.get() {
        return was_logged(log, event, until).await;
    }
    // A consumer of a broker often shares its database with the outbox, but needs no access to it.
    Ok(lookup::has_log(&instance.db).await?
        && StoreError::unless_denied(was_logged(&instance.db, event, until).await)? == Some(true))
}

/// Returns whether `log` has had the event's type since `until` at the latest.
async fn was_logged(log: &DatabaseConnection, event: &Envelope, until: DateTime<Utc>) -> Result<bool, StoreError> {
    let name = event.event_type.as_str();
    Ok(history::expired(log, BEGINNING).await?.contains_key(name)
        || search::has_type(log, event.context.ordering_key().name, name, until).await?)
}
