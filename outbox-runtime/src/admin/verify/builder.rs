//! The public API for configuring and running a verification.

use std::{collections::BTreeSet, time::Duration};

use chrono::{DateTime, Utc};
use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;

use super::{
    barrier::Barrier,
    classify::Reader,
    report::{Action, EventState, MAX_CANDIDATES, Report},
    resolve,
    scan::Scan,
    sides::{Origin, Prefix, Subject},
    unhandled, wait,
};
use crate::{
    admin::{error::AdminError, repair::Audit},
    db::StoreError,
    event::{ANY_EVENT_TYPE, FOREIGN_PRODUCER},
    store::{
        inbox::{
            record::{Verdict, Verification},
            registry::{Entry, Registry},
        },
        outbox::{history, names},
        stats::verify as store,
    },
};

/// Configures and runs a verification of one consumer. See the [module documentation](super).
///
/// An ordered consumer's position accounts for all earlier events, including gaps that were accepted. If the consumer
/// has ever been unordered or joined mid-stream, every event is looked up in the inbox instead, which takes longer.
#[derive(derive_more::Debug)]
#[must_use = "a verification does nothing until `run` is called"]
#[doc(alias("reconcile", "completeness", "lost events"))]
pub struct Verify {
    #[debug(skip)]
    db: DatabaseConnection,
    consumer: String,
    #[debug(skip)]
    outboxes: Vec<DatabaseConnection>,
    aggregate_types: BTreeSet<String>,
    wait: Duration,
    assumes_drained: bool,
    since: Option<DateTime<Utc>>,
    event_types: BTreeSet<String>,
}

impl Verify {
    /// Creates a verification of `consumer`, whose inbox is in `db`. Add at least one [outbox](Self::outbox).
    pub fn new(db: DatabaseConnection, consumer: impl Into<String>) -> Self {
        Self {
            db,
            consumer: consumer.into(),
            outboxes: Vec::new(),
            aggregate_types: BTreeSet::new(),
            wait: Duration::from_mins(1),
            assumes_drained: false,
            since: None,
            event_types: BTreeSet::new(),
        }
    }

    /// Adds an outbox whose events the consumer receives. No side may be read from a replica.
    ///
    /// If aggregates have moved between shards, add all of those shards.
    pub fn outbox(mut self, db: DatabaseConnection) -> Self {
        self.outboxes.push(db);
        self
    }

    /// Adds an aggregate type that the consumer reads, by any of its names. Only the added types are verified. A member
    /// of a shared sequence selects the whole sequence.
    ///
    /// By default, all types are verified. But a topic that the consumer does not read looks like one that was lost
    /// completely, so add the types if the outbox has several destinations or [`Report::unread_types`] lists some.
    /// Aggregates that the consumer [filters out](crate::consumer::ConsumerBuilder::aggregates) are not listed. Only
    /// their erasures are verified, if it handles [`Erased`](crate::event::Erased), which scans the log from its start.
    /// Once such an erasure has expired from the log, only its report shows whether it has arrived.
    pub fn aggregate_type(mut self, name: impl Into<String>) -> Self {
        self.aggregate_types.insert(name.into());
        self
    }

    /// Sets how long to wait, after the comparison, for pending events to be applied or to prove
    /// lost. Defaults to 60 seconds and is capped at one day. With a broker, a proof takes about 20 seconds.
    ///
    /// The wait ends early if the consumer is stopped or paused, or if only quarantined events remain. If the events
    /// are unpublished or the broker reports no progress, it ends after 10 seconds without a change.
    pub fn wait(mut self, limit: Duration) -> Self {
        self.wait = limit.min(Duration::from_hours(24));
        self
    }

    /// States that no published event is still in a broker, so that every absent one is lost.
    ///
    /// RabbitMQ and SQS cannot prove that, so check that the queue is empty first. The unread events of a subscription
    /// to the database transport stay pending.
    pub fn assume_drained(mut self) -> Self {
        self.assumes_drained = true;
        self
    }

    /// Ignores the unhandled and skipped events that were recorded before `time`. For an event that the log has
    /// deleted, the time of its inbox row counts.
    pub fn since(mut self, time: DateTime<Utc>) -> Self {
        self.since = Some(time);
        self
    }

    /// Ignores the skipped events, and the unhandled ones of types that were not added. `*` stands for every type.
    #[doc(hidden)]
    pub fn unhandled_type(mut self, event_type: impl Into<String>) -> Self {
        self.event_types.insert(event_type.into());
        self
    }

    /// Runs the verification in bounded memory, and stores its result for `outbox doctor` and the metrics.
    ///
    /// An unknown result never replaces a loss. With [`aggregate_type`](Self::aggregate_type), only a loss is stored.
    /// Nothing is stored with [`since`](Self::since), or without the privilege to update `outbox_consumer_registry`.
    ///
    /// # Cancellation
    /// Cancel safe.
    ///
    /// # Errors
    /// Returns [`AdminError`] if a name is unknown or a query fails.
    pub async fn run(&self) -> Result<Report, AdminError> {
        // Box the large futures so that they do not inflate the caller's.
        let subject = Subject::load(&self.db, &self.consumer, self.since, &self.event_types).await?;
        let report = self.compare(&subject).await?;
        if self.since.is_none() && self.event_types.is_empty() {
            let verdict = report.verdict();
            let change = |entry: &mut Entry| {
                entry.record.verification.add_losses(&report.candidates.losses);
                if verdict == Verdict::Complete {
                    entry.record.verification.settle(&report.candidates.clocks);
                }
                if verdict == Verdict::Lost || self.aggregate_types.is_empty() {
                    entry.record.verification.set_latest(Verification {
                        verdict,
                        as_of: report.as_of,
                        lost: report.lost(),
                    });
                }
            };
            let registry = Registry::of(&self.db, &subject.name)?;
            StoreError::unless_denied(registry.update(&self.db, &change).await)?;
        }
        Ok(report)
    }

    /// Applies `action` to the events that `report` has found, and records this in the audit log unless there are none.
    ///
    /// Returns the number of changed events. That is less than [`Report::affected`] if some have arrived or expired
    /// since, or if a gap follows an event that has yet to be applied. Does not wait for the consumer to apply queued
    /// events: [run](Self::run) the verification again.
    ///
    /// # Cancellation
    /// Some events may have been changed. Repeating the action runs no event twice.
    ///
    /// # Errors
    /// Returns [`AdminError::Refused`] or [`AdminError::Invalid`] if unhandled events cannot be run,
    /// [`AdminError::Changed`] if the report is outdated, or an error of [`run`](Self::run).
    #[doc(hidden)]
    pub async fn resolve(&self, report: &Report, action: Action, audit: Audit<'_>) -> Result<u64, AdminError> {
        audit.validate_for(&self.db)?;
        let subject = Subject::load(&self.db, &self.consumer, self.since, &self.event_types).await?;
        let found = &report.candidates;
        let would_reorder = action == Action::Repair && subject.record.keeps_feed_order() && !found.missing.is_empty();
        if would_reorder || (action == Action::RunUnhandled && subject.record.is_projection()) {
            Err(AdminError::Refused(
                "cannot run a projection's missing or unhandled events out of order; rebuild the projection with \
                 `outbox consumers rebuild NAME --reason TEXT`"
                    .into(),
            ))
        } else if action == Action::RunUnhandled && self.since.is_none() {
            Err(AdminError::Invalid(
                "cannot run unhandled events without a start time; set one with `Verify::since`".into(),
            ))
        } else if action == Action::AcceptLoss && found.expired > 0 && found.missing.len() + found.unhandled.len() > 0 {
            Err(AdminError::Refused(
                "cannot accept expired evidence while other events are recoverable; repair, run or dismiss them \
                 first"
                    .into(),
            ))
        } else if self.outboxes.is_empty() {
            Err(AdminError::no_outbox())
        } else if report.affected(action) == 0 {
            Ok(0)
        } else if found.owner == (subject.name.clone(), subject.record.catch_up.finished_at()) {
            Ok(resolve::apply(&subject, &self.outboxes, report, action, audit).await?)
        } else {
            Err(AdminError::Changed(
                "cannot resolve a report that is outdated or belongs to another consumer; verify again".into(),
            ))
        }
    }

    fn compare<'a>(&'a self, subject: &'a Subject) -> BoxFuture<'a, Result<Report, AdminError>> {
        Box::pin(async move {
            let origins = self.origins().await?;
            let mut report = subject.empty_report();
            if let Some(blocked) = subject.obstacle(&origins).await? {
                return Ok(blocked);
            }
            let received = store::received_names(&self.db, &subject.name).await?;
            let mut selected = self.select(subject, &origins, &received, &mut report).await?;
            selected.retain(|(_, name)| subject.record.coverage.reads_erasures(name));
            let mut markers = Vec::new();
            if selected.iter().any(|(_, name)| !subject.record.coverage.reads(name)) {
                for origin in &origins {
                    markers.extend(history::markers(&origin.db, subject.erasures_from()).await?);
                }
            }
            let mut scans = Vec::new();
            let mut capacity = MAX_CANDIDATES;
            let selects_all = self.aggregate_types.is_empty();
            for prefix in &selected {
                let reader = Reader::new(&subject.record, prefix, received.contains(prefix));
                let mut scan = Scan::new(subject, &origins, prefix, reader, capacity);
                if scan.is_filtered() {
                    scan.run_on_erasures(&markers, &mut report).await?;
                } else {
                    scan.run(&mut report).await?;
                }
                capacity -= scan.undecided().len();
                scans.push(scan);
            }
            let mut barriers: Vec<_> =
                origins.iter().map(|origin| Barrier::new(subject, &origin.db, self.assumes_drained)).collect();
            wait::until_decided(subject, &mut scans, &mut barriers, self.wait, &mut report).await?;
            report.add_count(EventState::Pending, scans.iter().map(|scan| scan.undecided().len() as u64).sum());
            // This comes last, because an event that has arrived meanwhile may have been marked.
            let is_selected = |key: &str| selects_all || scans.iter().any(|scan| scan.contains(key));
            unhandled::collect(subject, &origins, &is_selected, &mut report).await?;
            if let Some(blocked) = subject.obstacle(&origins).await? {
                return Ok(blocked);
            }
            if report.verdict() == Verdict::Complete {
                report.candidates.clocks =
                    scans.iter().filter(|scan| !scan.is_filtered()).filter_map(Scan::clock).collect();
            }
            Ok(report)
        })
    }

    async fn origins(&self) -> Result<Vec<Origin>, AdminError> {
        let mut origins: Vec<Origin> = Vec::new();
        for db in &self.outboxes {
            let origin = Origin::load(db).await?;
            if origins.iter().any(|other| other.producer_id == origin.producer_id) {
                return Err(AdminError::Invalid(format!(
                    "two outboxes have the producer ID `{}`; pass each outbox once",
                    origin.producer_id
                )));
            }
            origins.push(origin);
        }
        if origins.is_empty() { Err(AdminError::no_outbox()) } else { Ok(origins) }
    }

    /// Returns the producer IDs and sequence names to verify, and reports what that omits.
    async fn select(
        &self,
        subject: &Subject,
        origins: &[Origin],
        received: &BTreeSet<Prefix>,
        report: &mut Report,
    ) -> Result<BTreeSet<Prefix>, AdminError> {
        let record = &subject.record;
        let stored: BTreeSet<Prefix> = origins.iter().flat_map(|origin| origin.stored.iter().cloned()).collect();
        // A restored outbox may lack a name that the consumer has.
        let mut read = BTreeSet::new();
        let mut others = BTreeSet::new();
        for (id, name) in received.iter().cloned() {
            if origins.iter().any(|origin| origin.producer_id == id) || stored.iter().any(|(known, _)| *known == id) {
                read.insert((id, name));
            } else if id != FOREIGN_PRODUCER {
                others.insert(id);
            }
        }
        if self.aggregate_types.is_empty() {
            report.other_producers = others;
            // A handler for every type does not show which of a broker's topics the consumer reads.
            let has_known_topics = !record.coverage.handles(ANY_EVENT_TYPE) || record.input().subscription().is_some();
            for prefix @ (id, name) in stored.iter().filter(|(_, name)| record.coverage.reads_erasures(name)) {
                if has_known_topics || record.coverage.added_aggregates().contains_key(name) {
                    read.insert(prefix.clone());
                } else if !read.contains(prefix) {
                    report.unread_types.insert(format!("{id}/{name}"));
                }
            }
            return Ok(read);
        }
        let mut selected = BTreeSet::new();
        let mut unknown = self.aggregate_types.clone();
        for origin in origins {
            let declared = names::declared(&origin.db).await?;
            for aggregate_type in &self.aggregate_types {
                let name = names::resolve(&origin.db, aggregate_type, None).await?;
                let found: Vec<Prefix> = stored.union(&read).filter(|(_, other)| *other == name).cloned().collect();
                if !found.is_empty() || declared.contains_key(aggregate_type) {
                    unknown.remove(aggregate_type);
                }
                selected.extend(found);
            }
        }
        unknown.pop_first().map_or(Ok(selected), |name| {
            Err(AdminError::NotFound(format!("no outbox has events of the aggregate type `{name}`; check its name")))
        })
    }
}
