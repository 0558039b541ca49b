//! The public API for configuring and running a verification.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use chrono::TimeDelta;
use sea_orm::DatabaseConnection;

use super::{
    classify::Transit,
    error::VerifyError,
    report::{EventState, Report, VerifyProgress},
    scan::{Origin, Prefix, Scan, Subject},
};
use crate::{
    db::{StoreError, dialect::millis},
    event::FOREIGN_PRODUCER,
    store::{
        inbox::registry::{self, Entry},
        migrations::Schema,
        outbox::{completion::LATE_AFTER_MS, debezium, names, producer},
        stats::{
            database,
            slots::{self, SlotState},
            verify as store,
        },
    },
    telemetry::metrics,
    transport::{BoxPublisher, Publisher},
};

type ProgressCallback = Box<dyn Fn(VerifyProgress) + Send + Sync>;

/// Configures and runs a verification of one consumer. See the [module documentation](super).
///
/// An ordered consumer's position accounts for all earlier events, including gaps that were accepted. If the consumer
/// has ever been unordered or joined mid-stream, every event is looked up in the inbox instead, which takes longer.
#[must_use = "a verification does nothing until `run` is called"]
#[doc(alias("reconcile", "completeness", "lost events"))]
pub struct Verify {
    db: DatabaseConnection,
    consumer: String,
    outboxes: Vec<(DatabaseConnection, Option<BoxPublisher>)>,
    aggregate_types: BTreeSet<String>,
    grace: Duration,
    on_progress: Option<ProgressCallback>,
}

impl Verify {
    /// Creates a verification of `consumer`, whose inbox is in `db`. Add at least one [outbox](Self::outbox).
    pub fn new(db: DatabaseConnection, consumer: impl Into<String>) -> Self {
        Self {
            db,
            consumer: consumer.into(),
            outboxes: Vec::new(),
            aggregate_types: BTreeSet::new(),
            grace: Duration::from_mins(10),
            on_progress: None,
        }
    }

    /// Adds an outbox whose events the consumer receives. No side may be read from a replica.
    ///
    /// If aggregates have moved between shards, add all of those shards.
    pub fn outbox(mut self, db: DatabaseConnection) -> Self {
        self.outboxes.push((db, None));
        self
    }

    /// Adds an outbox, and sends its [missing](EventState::Missing) events to `publisher` as a
    /// [redelivery](crate::replay::Replay::publish), which other consumers ignore.
    pub fn repair_outbox(mut self, db: DatabaseConnection, publisher: impl Publisher) -> Self {
        self.outboxes.push((db, Some(publisher.boxed())));
        self
    }

    /// Adds an aggregate type that the consumer reads, by any of its names. Only the added types are verified. A member
    /// of a shared sequence selects the whole sequence.
    ///
    /// By default, all types of which the consumer has received an event are verified. The others are listed in
    /// [`Report::unread_types`], because a topic that it does not read looks like one that was lost completely.
    /// Aggregates that the consumer [omits](crate::consumer::ConsumerBuilder::aggregates) are never verified or listed.
    pub fn aggregate_type(mut self, name: impl Into<String>) -> Self {
        self.aggregate_types.insert(name.into());
        self
    }

    /// Sets how long an event may take to reach the consumer before it is missing. Defaults to 10 minutes.
    ///
    /// This must exceed the lag of a broker's consumer and of Debezium by five minutes, because a publication within
    /// that time of the save is not recorded. The backlog of the database transport is known and needs no allowance.
    pub fn grace(mut self, grace: Duration) -> Self {
        self.grace = grace;
        self
    }

    /// Sets a callback that runs after each page of up to 5,000 sequences. It must not block.
    pub fn on_progress(mut self, callback: impl Fn(VerifyProgress) + Send + Sync + 'static) -> Self {
        self.on_progress = Some(Box::new(callback));
        self
    }

    /// Runs the verification in bounded memory, and sets the gauge `outbox_verify_events`.
    ///
    /// # Cancellation
    /// Cancel safe without a repair. Otherwise see [`Replay::run`](crate::replay::Replay::run).
    ///
    /// # Errors
    /// Returns [`VerifyError`] if a name is unknown, a query fails, or a repair cannot send an event.
    pub async fn run(self) -> Result<Report, VerifyError> {
        // Box the large futures so that they do not inflate the caller's.
        let subject = Box::pin(self.subject()).await?;
        let report = Box::pin(self.run_inner(&subject)).await?;
        // A rebuild must not clear an alert.
        if report.progress.is_none() {
            let label = Box::pin(database::label(&self.db)).await?;
            for state in EventState::ALL {
                metrics::set_verified(&label, &subject.name, &state.to_string(), report.count(state));
            }
        }
        Ok(report)
    }

    async fn run_inner(&self, subject: &Subject) -> Result<Report, VerifyError> {
        let origins = self.origins(&subject.name).await?;
        if let progress @ Some(_) = subject.obstacle().await? {
            return Ok(Report { progress, ..Report::default() });
        }
        let mut report = Report::default();
        let mut selected = self.select(subject, &origins, &mut report).await?;
        selected.retain(|(_, name)| subject.record.reads(name));
        let mut total = 0;
        for prefix in &selected {
            total += origins.iter().filter_map(|origin| origin.stored.get(prefix)).sum::<u64>();
        }
        let on_page = |sequences: u64| {
            if let Some(callback) = &self.on_progress {
                callback(VerifyProgress { sequences, total });
            }
        };
        for prefix in &selected {
            Box::pin(Scan::new(subject, &origins, prefix, &mut report).run(&on_page)).await?;
        }
        if let progress @ Some(_) = subject.obstacle().await? {
            return Ok(Report { progress, redelivered: report.redelivered, ..Report::default() });
        }
        Ok(report)
    }

    async fn origins(&self, consumer: &str) -> Result<Vec<Origin>, VerifyError> {
        let mut origins: Vec<Origin> = Vec::new();
        for (db, publisher) in &self.outboxes {
            Schema::Outbox.check(db).await?;
            Schema::Outbox.check_settings(db).await?;
            let producer_id = producer::id(db).await?;
            if origins.iter().any(|origin| origin.producer_id == producer_id) {
                return Err(VerifyError::DuplicateProducer(producer_id));
            }
            let transit = self.transit(db, consumer).await?;
            let mut stored = BTreeMap::new();
            for name in names::sequence_names(db).await? {
                let mut counts = store::count_sequences(db, &name).await?;
                // The name is only in the log.
                if counts.is_empty() {
                    counts.insert(producer_id.clone(), 0);
                }
                stored.extend(counts.into_iter().map(|(id, count)| ((id, name.clone()), count)));
            }
            origins.push(Origin { db: db.clone(), producer_id, publisher: publisher.clone(), transit, stored });
        }
        if origins.is_empty() { Err(VerifyError::NoOutbox) } else { Ok(origins) }
    }

    /// Must precede all reads of positions: an event that is acknowledged by now has been committed there.
    async fn transit(&self, db: &DatabaseConnection, consumer: &str) -> Result<Transit, StoreError> {
        let now = store::now(db).await?;
        let unread_ms = store::unread_millis(db, consumer).await?;
        let uses_broker = unread_ms.is_none();
        // An open transaction may have recorded an older event.
        let transit_ms = millis(self.grace).max(unread_ms.map_or(0, |age| age + LATE_AFTER_MS));
        let mut is_interrupted = uses_broker && store::is_held_back(&self.db, consumer).await?;
        if let Some(name) = debezium::slot(db).await? {
            let slots = slots::list(db, Some(&name)).await?;
            is_interrupted |= !slots.iter().any(|slot| slot.name == name && slot.state == SlotState::Active);
        }
        Ok(Transit {
            uses_broker,
            horizon: now.checked_sub_signed(TimeDelta::milliseconds(transit_ms)).unwrap_or_default(),
            outlasts_log: uses_broker && store::has_retention_below(db, transit_ms).await?,
            is_interrupted,
        })
    }

    async fn subject(&self) -> Result<Subject, VerifyError> {
        let Self { db, consumer, .. } = self;
        Schema::Inbox.check(db).await?;
        Schema::Inbox.check_settings(db).await?;
        let found = registry::find(db, consumer).await?;
        let Entry { name, record, .. } = found.ok_or_else(|| VerifyError::UnknownConsumer(consumer.clone()))?;
        Ok(Subject { db: db.clone(), name, record })
    }

    /// Returns the producer IDs and sequence names to verify, and reports what that omits.
    async fn select(
        &self,
        subject: &Subject,
        origins: &[Origin],
        report: &mut Report,
    ) -> Result<BTreeSet<Prefix>, VerifyError> {
        let Subject { name: consumer, record, .. } = subject;
        let stored: BTreeSet<Prefix> = origins.iter().flat_map(|origin| origin.stored.keys().cloned()).collect();
        // A restored outbox may lack a name that the consumer has.
        let (mut read, mut others) = (BTreeSet::new(), BTreeSet::new());
        for (id, name) in store::received_names(&self.db, consumer).await? {
            if origins.iter().any(|origin| origin.producer_id == id) || stored.iter().any(|(known, _)| *known == id) {
                read.insert((id, name));
            } else if id != FOREIGN_PRODUCER {
                others.insert(id);
            }
        }
        if self.aggregate_types.is_empty() {
            report.other_producers = others;
            for prefix @ (id, name) in stored.iter().filter(|(_, name)| record.reads(name)) {
                // An added aggregate may have had no event since. A broker may not deliver those that have no handler.
                let is_added = record.added_aggregates.contains_key(name)
                    || (!record.has_always_read(name) && origins.iter().all(|origin| !origin.transit.uses_broker));
                if is_added {
                    read.insert(prefix.clone());
                } else if !read.contains(prefix) {
                    report.unread_types.insert(format!("{id}/{name}"));
                }
            }
            return Ok(read);
        }
        let (mut selected, mut unknown) = (BTreeSet::new(), self.aggregate_types.clone());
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
        unknown.pop_first().map_or(Ok(selected), |name| Err(VerifyError::UnknownAggregateType(name)))
    }
}

impl fmt::Debug for Verify {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verify").field("consumer", &self.consumer).finish_non_exhaustive()
    }
}
