//! Establishes that a projection has applied every event that was committed before some time.
//!
//! Callers need to know whether a read model is current. A stored flag would stay set while no instance runs, whereas a
//! time ages by itself. A projection's progress is therefore one time, which callers and tools compare with their own
//! tolerance.
//!
//! The projection must keep writing that time while it is idle. If a caller derived it from the absence of new events,
//! an old snapshot or a lagging replica would report stale tables as current.
//!
//! Once the projection has passed the [mark](crate::store::stats::marks) of a time, each earlier event is applied or
//! parked. The time is stored when none of them is parked, and an index has also sent their documents.

use std::collections::BTreeSet;

use chrono::{DateTime, TimeDelta, Utc};
use sea_orm::DatabaseConnection;

use crate::{
    consumer::{
        base::config::Config,
        history::{logs::Logs, unlinked},
        instance::shared::Instance,
    },
    db::{StoreError, batch, pool::is_same_pool},
    store::{
        inbox::{idle, lookup, record::Record, registry::Entry, states::MissingLog},
        outbox::subscriptions,
        stats::{
            marks::{MarkOutcome, Marks, TransportState},
            progress::{self, FeedProgressOf},
            verify::now,
        },
    },
};

/// A rebuild that has protected the log for this long without resetting the projection has been abandoned.
const MAX_RESET_TIME: TimeDelta = TimeDelta::hours(1);

/// Records the progress of one live turn.
pub(crate) struct ProgressRecorder<'a> {
    instance: &'a Instance,
    logs: Logs,
    marks: Marks<DateTime<Utc>>,
    /// Every event that was committed before this time is applied or parked.
    received: Option<DateTime<Utc>>,
    /// An earlier value of `received`, and a time by which its events had been parked.
    blocked: Option<(DateTime<Utc>, DateTime<Utc>)>,
    /// A time before which every event has been applied, and a time by which their documents had been marked.
    unsent: Option<(DateTime<Utc>, DateTime<Utc>)>,
    /// The producers that are known to have a log.
    producers: BTreeSet<String>,
}

impl<'a> ProgressRecorder<'a> {
    pub(crate) fn new(instance: &'a Instance, logs: Logs, record: &Record) -> Self {
        let received = record.catch_up.measured_at();
        Self { instance, logs, marks: Marks::new(), received, blocked: None, unsent: None, producers: BTreeSet::new() }
    }

    /// Stores what the projection has applied or lacks. `entry` must have just been read, and is updated.
    ///
    /// `idle_pool` is given if the watch has [confirmed](idle::Confirmed) `entry` and found it clear. Other read models
    /// are then at the same step, and share its statements on that pool.
    pub(crate) async fn update(
        &mut self,
        entry: &mut Entry,
        idle_pool: Option<&DatabaseConnection>,
    ) -> Result<(), StoreError> {
        let Instance { db, store, status, .. } = self.instance;
        if self.logs.is_empty() {
            return Ok(());
        }
        if let Some(state) = self.observe(entry, idle_pool).await?
            && let MarkOutcome::Passed(time) = self.marks.update(entry.now, &state).await?
        {
            self.received = self.received.max(Some(time));
        }
        // If these change the record, nothing is stored until the next call.
        if let Some(loss) = status.unstored_loss() {
            store.registry.update(db, &|stored| stored.record.set_lost_messages(stored.now)).await?;
            status.set_stored_loss(loss);
        }
        if entry.record.is_projection() {
            self.check_producers(entry).await?;
            if idle_pool.is_none() {
                self.instance.find_recreated_tables().await?;
            }
            find_unhandled(self.instance, &self.logs, &entry.record).await?;
        }
        if self.received <= entry.applied_until || entry.record.index.fill().is_some() {
            return Ok(());
        }
        if let Some(pool) = idle_pool
            && self.blocked.is_none()
            && self.unsent.is_none()
            && let Some(time) = self.received
            && idle::advance(pool, entry, time).await
        {
            return Ok(());
        }
        if let Some(time) = self.sent().await? {
            store.registry.advance(db, entry, time).await?;
        }
        Ok(())
    }

    async fn observe(
        &self,
        entry: &Entry,
        idle_pool: Option<&DatabaseConnection>,
    ) -> Result<Option<TransportState>, StoreError> {
        let Instance { name, db, status, .. } = self.instance;
        let pool_of = |other| idle_pool.filter(|_| is_same_pool(db, other)).unwrap_or(other);
        if let Some(log) = self.logs.feed() {
            let Some(id) = entry.record.input().subscription() else { return Ok(None) };
            let shared = if idle_pool.is_some() { batch::submit(pool_of(log), FeedProgressOf(id)).await } else { None };
            let feed = if shared.is_some() { shared } else { progress::of_feed(log, Some(id)).await? };
            let Some(feed) = feed else { return Ok(None) };
            // A later protection belongs to a rebuild that is about to reset the projection.
            let obsolete_until = entry.record.catch_up.finished_at().max(Some(entry.now - MAX_RESET_TIME));
            if feed.protected_at.is_some() && feed.protected_at <= obsolete_until {
                subscriptions::unprotect_log(log, name, obsolete_until).await?;
            }
            return Ok(Some(TransportState::of_feed(pool_of(log), feed)));
        }
        let mut queues = Vec::new();
        for log in self.logs.by_id().values() {
            queues.extend(progress::of_publishers(pool_of(log)).await?);
        }
        TransportState::of_broker(pool_of(db), queues, status.drained_at().or(status.idle_at())).await.map(Some)
    }

    /// Returns a time before which every event has been received, and none is parked.
    async fn applied(&mut self) -> Result<Option<DateTime<Utc>>, StoreError> {
        let Instance { name, db, .. } = self.instance;
        if let Some((_, parked_by)) = self.blocked
            && lookup::has_parked(db, name, Some(parked_by)).await?
        {
            return Ok(None);
        }
        let unblocked = self.blocked.take().map(|(time, _)| time);
        if !lookup::has_parked(db, name, None).await? {
            return Ok(self.received);
        }
        self.blocked = self.received.zip(Some(now(db).await?));
        Ok(unblocked)
    }

    /// Returns a time before which every event has been [applied](Self::applied), and an index has sent its documents.
    async fn sent(&mut self) -> Result<Option<DateTime<Utc>>, StoreError> {
        let Instance { db, config, store, .. } = self.instance;
        if let Some((_, marked_by)) = self.unsent
            && store.documents.has_stale(db, Some(marked_by)).await?
        {
            return Ok(None);
        }
        let sent = self.unsent.take().map(|(time, _)| time);
        let applied = self.applied().await?;
        if !config.is_index() || !store.documents.has_stale(db, None).await? {
            return Ok(applied.or(sent));
        }
        self.unsent = applied.zip(Some(now(db).await?));
        Ok(sent)
    }

    /// Records if events have arrived from a producer whose log was not given.
    async fn check_producers(&mut self, entry: &Entry) -> Result<(), StoreError> {
        let Instance { db, store, status, .. } = self.instance;
        let record = &entry.record;
        if record.projection.missing_log().is_some() || record.accepts_partial_history() {
            return Ok(());
        }
        for id in &status.producers() - &self.producers {
            if !record.catch_up.has_log(&id) && !self.logs.has_producer(&id, entry.now).await? {
                let change = |stored: &mut Entry| {
                    if stored.record.is_same_turn(record) {
                        stored.record.projection.set_missing_log(MissingLog::Producer { producer_id: id.clone() });
                    }
                };
                return store.registry.update(db, &change).await.map(drop);
            }
            self.producers.insert(id);
        }
        Ok(())
    }
}

/// Returns the added types whose earlier events this instance can search for. With a broker, an older release may lack
/// the log of a type that it does not handle.
pub(crate) fn unsearched_types(config: &Config, record: &Record) -> BTreeSet<String> {
    let can_search = |name: &&String| record.keeps_feed_order() || config.knows_event_type(name);
    record.coverage.added_types().iter().filter(can_search).cloned().collect()
}

/// Records whether a live projection needs a rebuild, because it has gained a type or a log with earlier events.
pub(crate) async fn find_unhandled(instance: &Instance, logs: &Logs, before: &Record) -> Result<(), StoreError> {
    let added = unsearched_types(&instance.config, before);
    if added.is_empty() && logs.ids().all(|id| before.catch_up.has_log(&id)) {
        return Ok(());
    }
    let mut reasons = Vec::new();
    for reason in logs.find_unhandled(&added, before).await? {
        if !unlinked::is_unread(instance, before, &reason).await? {
            reasons.push(reason);
        }
    }
    let change = |stored: &mut Entry| {
        let record = &mut stored.record;
        // A search can take long, so an unrelated change of the record must not discard its result.
        if record.is_same_turn(before)
            && record.catch_up == before.catch_up
            && record.coverage.event_types() == before.coverage.event_types()
            && record.coverage.added_types() == before.coverage.added_types()
        {
            for reason in &reasons {
                record.projection.require_rebuild(reason.clone());
            }
            record.coverage.finish_search(&added);
            record.catch_up.set_searched(logs.ids());
        }
    };
    instance.store.registry.update(&instance.db, &change).await.map(drop)
}
