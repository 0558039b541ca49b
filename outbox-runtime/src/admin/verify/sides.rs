//! The consumer and the outboxes, as they were when a verification began.

use std::collections::BTreeSet;

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;

use super::report::Report;
use crate::{
    admin::error::AdminError,
    db::StoreError,
    event::{Erased, Payload as _},
    store::{
        inbox::{
            halts,
            record::{BEGINNING, ConsumerProgress, Record, Stage, covers_type},
            registry::{self, Entry, Registry},
        },
        migrations::{Schema, check_revision},
        outbox::{history::MAX_CLOCK_SKEW, names, producer, subscriptions::feed_state},
        stats::verify as store,
    },
};

/// A producer ID and a sequence name.
pub(super) type Prefix = (String, String);

/// The consumer's side of a verification.
pub(super) struct Subject {
    pub(super) db: DatabaseConnection,
    pub(super) name: String,
    pub(super) record: Record,
    as_of: DateTime<Utc>,
    since: Option<DateTime<Utc>>,
    event_types: BTreeSet<String>,
}

impl Subject {
    pub(super) async fn load(
        db: &DatabaseConnection,
        consumer: &str,
        since: Option<DateTime<Utc>>,
        event_types: &BTreeSet<String>,
    ) -> Result<Self, AdminError> {
        check_revision(db, Schema::Inbox).await?;
        Schema::Inbox.check_settings(db).await?;
        let found = registry::find(db, consumer).await?;
        let Entry { name, record, now, .. } = found.ok_or_else(|| AdminError::unknown_consumer(consumer))?;
        Ok(Self { db: db.clone(), name, record, as_of: now, since, event_types: event_types.clone() })
    }

    /// Returns whether an unhandled or skipped event from this time is selected.
    pub(super) fn selects(&self, time: DateTime<Utc>) -> bool {
        self.since.is_none_or(|since| time >= since)
    }

    /// Returns whether an unhandled or skipped event of this type is selected.
    pub(super) fn selects_type(&self, event_type: &str, is_skipped: bool) -> bool {
        self.event_types.is_empty()
            || (!is_skipped && self.event_types.iter().any(|selected| covers_type(selected, event_type)))
    }

    /// Returns the time from which the erasures of filtered aggregates are verified.
    pub(super) fn erasures_from(&self) -> DateTime<Utc> {
        let start = self.record.start().unwrap_or(BEGINNING) - MAX_CLOCK_SKEW;
        // `since` excludes only unhandled events. An erasure that follows the handler's release may have been lost.
        let selected = self.since.min(self.record.coverage.handles_since(Erased::TYPE));
        start.max(selected.unwrap_or(BEGINNING))
    }

    pub(super) fn empty_report(&self) -> Report {
        let mut report = Report { as_of: self.as_of, is_projection: self.record.is_projection(), ..Report::default() };
        report.keeps_feed_order = self.record.keeps_feed_order();
        report.candidates.owner = (self.name.clone(), self.record.catch_up.finished_at());
        report
    }

    /// Returns a report without findings if the consumer's progress prevents a verification, or if earlier reads may no
    /// longer be true.
    pub(super) async fn obstacle(&self, origins: &[Origin]) -> Result<Option<Report>, StoreError> {
        let entry = Registry::of(&self.db, &self.name)?.load(&self.db).await?;
        let blocked_by = |progress| Report { progress: Some(progress), ..self.empty_report() };
        if let Some(halt) = halts::find(&self.db, &entry).await? {
            return Ok(Some(blocked_by(halt.progress())));
        }
        let record = &entry.record;
        // A consumer that has never subscribed has no catch-up to wait for.
        let is_blocked = (matches!(record.stage(), Stage::New | Stage::Reading) && record.input().is_subscribed())
            || matches!(entry.progress(), ConsumerProgress::Waiting { .. })
            || (record.is_projection()
                && !record.coverage.added_types().is_empty()
                && record.projection.missing_log().is_none())
            || !record.projection.rebuild_reasons().is_empty()
            || record.catch_up.finished_at() != self.record.catch_up.finished_at();
        if is_blocked {
            let mut report = blocked_by(entry.progress());
            if report.rebuild_reason().is_some() {
                report.candidates.rebuild_reason = record.projection.rebuild_reasons().first().cloned();
            }
            return Ok(Some(report));
        }
        let mut has_changed =
            record.server() != self.record.server() || !record.input().is_same_source(self.record.input());
        for origin in origins {
            has_changed |= store::server(&origin.db).await? != origin.server;
        }
        let reason = "a database server or the subscription changed during the verification";
        Ok(has_changed.then(|| blocked_by(ConsumerProgress::Unknown { reason: reason.to_owned() })))
    }
}

/// The producer's side of a verification.
pub(super) struct Origin {
    pub(super) db: DatabaseConnection,
    pub(super) producer_id: String,
    /// The database's time before any sequence was read.
    pub(super) clock: DateTime<Utc>,
    server: i64,
    /// When a relay was added to its feed.
    pub(super) relay_since: Option<DateTime<Utc>>,
    /// The producer IDs and names of its sequences.
    pub(super) stored: BTreeSet<Prefix>,
}

impl Origin {
    pub(super) async fn load(db: &DatabaseConnection) -> Result<Self, StoreError> {
        check_revision(db, Schema::Outbox).await?;
        Schema::Outbox.check_settings(db).await?;
        let producer_id = producer::id(db).await?;
        let clock = store::now(db).await?;
        let server = store::server(db).await?;
        let mut stored = BTreeSet::new();
        for name in names::sequence_names(db).await? {
            let mut producers = store::producers(db, &name).await?;
            // The name is only in the log.
            if producers.is_empty() {
                producers.push(producer_id.clone());
            }
            stored.extend(producers.into_iter().map(|id| (id, name.clone())));
        }
        let relay_since = StoreError::unless_denied(feed_state(db).await)?.and_then(|feed| feed.relay_since);
        Ok(Self { db: db.clone(), producer_id, clock, server, relay_since, stored })
    }
}
