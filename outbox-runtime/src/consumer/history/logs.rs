//! The logs of a consumer, and whether they have the events that it needs.

use std::collections::{BTreeMap, BTreeSet};

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use crate::{
    consumer::instance::{shared::Instance, startup::refuse_local_types},
    db::{Dialect, StoreError, autocommit},
    event::{ANY_EVENT_TYPE, Erased, Payload as _},
    store::{
        inbox::{
            record::{BEGINNING, Record},
            states::{ExpiryRemedy, RebuildReason, WaitReason},
        },
        migrations::{Schema, check_revision},
        outbox::{
            history::{self, MAX_CLOCK_SKEW, Range},
            local_types, producer,
            route::Route,
            segments::{self, Segment},
        },
        stats::database,
    },
};

#[derive(Debug, Default)]
pub(crate) struct Logs {
    /// By producer ID.
    all: BTreeMap<String, DatabaseConnection>,
    /// The log of the database transport.
    feed: Option<DatabaseConnection>,
    /// Whether the reader has only declared tables, which are empty before its first catch-up and after a reset.
    starts_empty: bool,
}

impl Logs {
    /// Identifies the configured logs, and adds that of the database transport unless it is among them. After a switch
    /// to a broker, the consumer keeps that log if it is in its own database.
    pub(crate) async fn open(
        instance: &Instance,
        record: &Record,
        transport: Option<&DatabaseConnection>,
    ) -> Result<Self, StoreError> {
        let mut logs = BTreeMap::new();
        for db in &instance.config.logs {
            check_revision(db, Schema::Outbox).await?;
            Schema::Outbox.check_settings(db).await?;
            if transport.is_none() && instance.feed.get().is_none() {
                refuse_local_types(&instance.config, &local_types::list(db).await?)?;
            }
            let id = producer::id(db).await?;
            if let Some(other) = logs.insert(id.clone(), db.clone())
                && database::label(&other).await? != database::label(db).await?
            {
                let problem = format!("two logs have the producer ID `{id}`");
                return Err(StoreError::Setting { problem, remedy: "give each copy of a database its own ID" });
            }
        }
        if let Some(db) = transport {
            logs.insert(producer::id(db).await?, db.clone());
        } else if let Some(id) = record.input().feed_producer().filter(|id| !logs.contains_key(*id))
            && is_log_of(&instance.db, id).await?
        {
            logs.insert(id.clone(), instance.db.clone());
        } else if instance.config.is_index() && logs.is_empty() {
            logs.insert(producer::id(&instance.db).await?, instance.db.clone());
        }
        let config = &instance.config;
        let starts_empty = config.is_projection() && !config.has_unmanaged_tables();
        Ok(Self { all: logs, feed: transport.cloned(), starts_empty })
    }

    /// Like [`open`](Self::open), for a projection that has only declared tables and the log of the database transport.
    pub(crate) async fn of_feed(db: &DatabaseConnection) -> Result<Self, StoreError> {
        let mut all = BTreeMap::new();
        all.insert(producer::id(db).await?, db.clone());
        Ok(Self { all, feed: Some(db.clone()), starts_empty: true })
    }

    pub(crate) fn feed(&self) -> Option<&DatabaseConnection> {
        self.feed.as_ref()
    }

    /// Returns the route of the live events, whose version of a repaired event a catch-up reads too.
    pub(crate) fn route(&self) -> Route {
        if self.feed.is_some() { Route::Feed } else { Route::Relay }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = String> {
        self.all.keys().cloned()
    }

    pub(crate) fn by_id(&self) -> &BTreeMap<String, DatabaseConnection> {
        &self.all
    }

    /// Sets a reason to wait if the rest of the catch-up would lack events that it needs, and clears it otherwise.
    pub(crate) async fn check(&self, record: &mut Record) -> Result<(), StoreError> {
        let missing = record.catch_up.log_ids().find(|id| !self.all.contains_key(*id)).cloned();
        record.set_waiting(missing.map(|producer_id| WaitReason::MissingLog { producer_id }));
        // An index is filled again after it has lost its subscription.
        if record.waiting().is_some() || record.catch_up.is_covered() || record.is_index() {
            return Ok(());
        }
        let start = record.start().unwrap_or(BEGINNING);
        // The events before an expired marker are erased, or have expired under their own type, so they put no personal
        // data into empty tables. A broker may still have the originals.
        let needs_markers = !self.starts_empty
            || self.feed.is_none()
            || self.all.len() > 1
            || record.catch_up.is_repeated()
            || record.coverage.event_types().keys().all(|name| name == Erased::TYPE);
        for (id, db) in &self.all {
            let unread = record.catch_up.unread(id);
            let has_begun = unread.is_some();
            let since = match unread {
                Some([]) => continue,
                Some([Segment::Time(range)]) => range.after.timestamp.max(start),
                _ => start,
            };
            let expired = history::expired(db, since).await?;
            // A manual `EventSet` may list no types.
            let is_needed = |name: &str| {
                (record.coverage.handles(name) || record.coverage.event_types().is_empty())
                    && (needs_markers || name != Erased::TYPE)
            };
            if let Some(name) = expired.keys().find(|name| is_needed(name) && !record.accepts_partial_history()) {
                let remedy = if record.is_rebuilding() {
                    ExpiryRemedy::RequestPartialRebuild
                } else if record.is_projection() {
                    ExpiryRemedy::AcceptPartialHistory
                } else if record.catch_up.is_repeated() || has_begun {
                    ExpiryRemedy::JoinMidStream
                } else {
                    ExpiryRemedy::StartLater
                };
                let reason = WaitReason::Expired { event_type: name.clone(), producer_id: id.clone(), remedy };
                record.set_waiting(Some(reason));
            } else if !expired.is_empty() {
                record.join_mid_stream();
            }
        }
        Ok(())
    }

    /// Fixes the end of each log that the catch-up has not begun to read. The subscription must exist, so that it
    /// receives every event that commits later.
    pub(crate) async fn measure(&self, record: &mut Record, now: DateTime<Utc>) -> Result<(), StoreError> {
        let from = (record.start().unwrap_or(BEGINNING) - MAX_CLOCK_SKEW).max(BEGINNING);
        for (id, db) in &self.all {
            record.catch_up.add_log(id);
            if record.catch_up.unread(id).is_some() {
                continue;
            }
            if self.feed.is_some() && self.all.len() == 1 {
                record.catch_up.measure_feed(id, segments::since(db, from).await?);
            } else {
                record.catch_up.measure_by_time(id, Range::since(db, from).await?, now);
            }
        }
        Ok(())
    }

    /// Searches for earlier events of the types and logs that a projection has gained since its catch-up began.
    pub(crate) async fn find_unhandled(
        &self,
        added: &BTreeSet<String>,
        record: &Record,
    ) -> Result<Vec<RebuildReason>, StoreError> {
        let mut reasons = Vec::new();
        for (id, db) in &self.all {
            let read_at = record.catch_up.finished_at().unwrap_or(record.created_at());
            if !record.catch_up.has_log(id) && history::exists(db, "producer_id", id, read_at).await? {
                reasons.push(RebuildReason::AddedLog { producer_id: id.clone() });
            }
            for name in added {
                let Some(since) = record.coverage.event_types().get(name) else { continue };
                // Expiry is checked last, because cleanup can delete the only match during the search.
                if name == ANY_EVENT_TYPE
                    || history::exists(db, "event_type", name, *since).await?
                    || history::expired(db, BEGINNING).await?.contains_key(name)
                {
                    reasons.push(RebuildReason::AddedType { event_type: name.clone() });
                }
            }
        }
        Ok(reasons)
    }

    /// Returns whether a log has this producer ID, or events of a sequence that has kept it after a move.
    pub(crate) async fn has_producer(&self, id: &str, now: DateTime<Utc>) -> Result<bool, StoreError> {
        let mut is_found = self.all.contains_key(id);
        for db in self.all.values() {
            is_found = is_found || history::exists(db, "producer_id", id, now + MAX_CLOCK_SKEW).await?;
        }
        Ok(is_found)
    }
}

/// Returns whether `db` has the outbox of this producer, and grants access to it.
async fn is_log_of(db: &DatabaseConnection, producer_id: &str) -> Result<bool, StoreError> {
    Ok(autocommit::query_one(db, &Dialect::of(db)?.table_exists("outbox_events")).await?.is_some()
        && StoreError::unless_denied(producer::id(db).await)?.as_deref() == Some(producer_id))
}
