//! The parts of an atomic rebuild, which applies the log inside the transaction of its reset.
//!
//! Queries see the old rows until that transaction commits. It is one large batch, so only a projection that batches by
//! default can use it. The pool may have only one connection, so the events are read into memory first.
//!
//! An ordinary catch-up still follows. It measures the log after the commit and drops the applied events as duplicates,
//! so an event that was published in between cannot be lost.
//!
//! A failure rolls everything back. If the old rows do not include the failed event either, the rebuild commits the
//! events before it, and the catch-up halts there. Otherwise the old rows stay, and the event is parked, so
//! that the usual repairs apply. It is also recorded as processed. An instance that continues with the old rows, after
//! a rollback or an expired request, therefore drops it as a duplicate.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::{DatabaseConnection, DbBackend};
use uuid::Uuid;

use super::{beginning::restart, preflight};
use crate::{
    consumer::{
        base::{
            config::Config,
            default_batches::HANDLER_OBSTACLE,
            error::ConsumerError,
            types::{AttemptError, FailedAttempt, Interest, Outcome, key_of},
        },
        delivery::{erasure::describe_halt, processor::Processor, refill::Refill},
        history::{catch_up, logs::Logs, unlinked},
        instance::{
            retry::{Circumstances, MAX_OUTAGE_DELAY, park_state_after},
            shared::Instance,
        },
        scheduling::unhandled::is_filtered,
    },
    db::{ConnectionRef, StoreError, Tx, with_deadlines},
    event::Envelope,
    store::{
        inbox::{
            ParkReason, ParkedEntry,
            record::{BEGINNING, RebuildRequest, Record, Stage},
            registry::{self, Entry},
            unhandled,
            versions::Fleet,
        },
        outbox::segments,
        stats::coverage,
    },
};

/// The transaction blocks every save.
const MAX_SQLITE_EVENTS: u64 = 5_000;
/// The transaction keeps every version of a row that it updates, so its time can grow quadratically.
const MAX_EVENTS: u64 = 50_000;
const MAX_MEBIBYTES: u64 = 32;
/// Multiplies the limits for a version that has started within them. The log grows during its rollout, and a refusal
/// would then leave the tables stale. Its further replicas start with half of this, which leaves a margin for them too.
pub(super) const TOLERANCE: u64 = 4;

/// How many positions one statement reads.
const PAGE_KEYS: usize = 1_000;

/// A projection as a release declares it.
#[derive(Clone, Copy)]
pub(crate) struct Declaration<'a> {
    pub(crate) db: &'a DatabaseConnection,
    pub(crate) name: &'a str,
    pub(crate) config: &'a Config,
    /// See [`Config::aggregates`].
    pub(crate) aggregates: Option<&'a BTreeSet<String>>,
    /// The database of its source, if that is the database transport.
    pub(crate) feed: Option<&'a DatabaseConnection>,
}

impl<'a> Declaration<'a> {
    pub(super) fn of(Instance { db, name, config, feed, .. }: &'a Instance) -> Self {
        Self { db, name, config, aggregates: config.aggregates.as_ref(), feed: feed.get() }
    }

    /// Returns the error with which the release must fail to start, if it raises the version and would leave the
    /// tables incomplete or stale without its consent. Only reads, so the stored version continues.
    pub(crate) fn find_refusal(self) -> BoxFuture<'a, Result<Option<ConsumerError>, StoreError>> {
        Box::pin(async move {
            let Self { db, name, config, feed, .. } = self;
            let version = config.version();
            if version <= 1 || config.allows_incomplete_rebuild() {
                return Ok(None);
            }
            let Some(entry) = registry::find(db, name).await? else { return Ok(None) };
            let record = &entry.record;
            let stored = record.projection.version();
            if !record.is_projection() || record.stage() == Stage::New || stored >= version {
                return Ok(None);
            }
            let fleet = Fleet::load(&ConnectionRef::pool(db), name).await?;
            let tolerance = if fleet.0.iter().any(|member| member.version == version) { TOLERANCE / 2 } else { 1 };
            // Only running a handler shows that it cannot batch, so the previous release is the best evidence.
            let needs_own_transaction = record.projection.unbatched_reason() == Some(HANDLER_OBSTACLE);
            let problem = if let Some(obstacle) = self.find_obstacle(record, needs_own_transaction, tolerance).await? {
                describe_refusal(&obstacle)
            } else if let Some(obstacles) = preflight::find_at_startup(db, name, config, feed, &entry).await? {
                format!("{obstacles}. To start this version and resolve that later, call `allow_incomplete_rebuild`")
            } else {
                return Ok(None);
            };
            Ok(Some(ConsumerError::InvalidConfig(format!(
                "cannot raise projection `{name}` from version {stored} to {version}: {problem}"
            ))))
        })
    }

    /// Returns why a rebuild cannot be atomic. `tolerance` multiplies the limits for the size of the log.
    pub(super) async fn find_obstacle(
        self,
        record: &Record,
        needs_own_transaction: bool,
        tolerance: u64,
    ) -> Result<Option<String>, StoreError> {
        let Self { db, config, aggregates, feed, .. } = self;
        if let Some(obstacle) = config.atomic_obstacle().or(needs_own_transaction.then_some(HANDLER_OBSTACLE)) {
            return Ok(Some(obstacle.to_owned()));
        }
        for table in config.tables() {
            if let Some(obstacle) = table.batching_obstacle(db).await? {
                return Ok(Some(obstacle));
            }
        }
        let Some(log) = feed else { return Ok(None) };
        let mut read = record.coverage_for_rebuild();
        read.add_aggregates(aggregates, BEGINNING);
        let limit = if db.get_database_backend() == DbBackend::Sqlite { MAX_SQLITE_EVENTS } else { MAX_EVENTS };
        let (events, bytes) = coverage::measure(log, read.sequence_names(), limit * tolerance + 1).await?;
        if events > limit * tolerance {
            return Ok(Some(format!("its aggregates have more than {limit} events")));
        }
        Ok((bytes > (MAX_MEBIBYTES << 20) * tolerance)
            .then(|| format!("its events take more than {MAX_MEBIBYTES} MiB")))
    }
}

pub(super) fn describe_refusal(obstacle: &str) -> String {
    format!(
        "queries would see incomplete tables during the rebuild, because {obstacle}; give the projection a new name \
         and new tables, or call `allow_incomplete_rebuild`"
    )
}

/// Returns the parked event at which the last atomic rebuild has failed.
pub(super) async fn find_failure(instance: &Instance, record: &Record) -> Result<Option<ParkedEntry>, StoreError> {
    let Some(event_id) = record.projection.failed_event() else { return Ok(None) };
    instance.store.parked.get(&ConnectionRef::pool(&instance.db), event_id).await
}

/// Returns whether to attempt the rebuild again. A new instance may contain a fix, so it need not wait.
pub(super) fn may_retry(instance: &Instance, failure: &ParkedEntry) -> bool {
    failure.is_due || instance.last_failed().is_none_or(|(id, _)| id != failure.event_id)
}

/// The failure of an event, and the number of events before it.
pub(super) struct Stop {
    pub(super) index: usize,
    pub(super) failed: FailedAttempt,
}

/// The result of [`PastEvents::apply`].
pub(super) enum Refilled {
    Complete(Vec<Outcome>),
    Stopped(Box<Stop>),
    /// A shutdown, a repair, another instance or a handler that needs its own transaction has ended the attempt.
    Interrupted,
}

/// The events that an atomic rebuild applies.
pub(super) struct PastEvents {
    /// The record as the reset will leave it.
    record: Record,
    events: Vec<Arc<Envelope>>,
    /// The sum of the positions before the log was measured.
    progress: i64,
    /// The number of skips and replacements before the events were read.
    repairs: i64,
    /// The event that has failed last, and the number of its next attempt.
    retried: Option<(Uuid, u32)>,
}

impl PastEvents {
    /// Returns `None` if events have expired during the read.
    pub(super) fn read<'a>(
        processor: &'a Processor,
        logs: &'a Logs,
        entry: &'a Entry,
        request: Option<&'a RebuildRequest>,
        retried: Option<(Uuid, u32)>,
    ) -> BoxFuture<'a, Result<Option<Box<Self>>, StoreError>> {
        Box::pin(async move {
            let instance @ Instance { db, config, store, .. } = processor.instance();
            let progress = store.positions.total(&ConnectionRef::pool(db)).await?;
            let repairs = store.repeats.count(&ConnectionRef::pool(db)).await?;
            let mut record = entry.record.clone();
            restart(config, request, logs.ids(), &mut record, entry.now);
            logs.check(&mut record).await?;
            for (id, log) in logs.by_id() {
                let unread = segments::since(log, BEGINNING).await?;
                record.catch_up.measure_feed(id, unread);
            }
            let joins = record.joins_mid_stream();
            let history = catch_up::peek(instance, logs, &record).await?;
            logs.check(&mut record).await?;
            if record.waiting().is_some() || record.joins_mid_stream() != joins {
                return Ok(None);
            }
            let mut events = Vec::with_capacity(history.len());
            for event in history.into_iter().map(|incoming| incoming.envelope) {
                if is_filtered(&record, &event) && !record.coverage.is_handled_erasure(&event) {
                    if processor.interest(&event) != Interest::Handled {
                        continue;
                    }
                    // An unexpected aggregate has emitted a handled type. The catch-up will store that.
                    record.coverage.add_aggregate(event.context.ordering_key().name, entry.now);
                }
                events.push(event);
            }
            let is_handled = |event: &Envelope| processor.interest(event) == Interest::Handled;
            let events = unlinked::remove_awaited(instance, entry, events, &is_handled).await?;
            Ok(Some(Box::new(Self { record, events, progress, repairs, retried })))
        })
    }

    /// Returns whether another instance has continued since the read, so that the old rows may have later events.
    pub(super) async fn is_outdated(&self, instance: &Instance, tx: &Tx) -> Result<bool, StoreError> {
        Ok(instance.store.positions.total(tx).await? != self.progress)
    }

    /// Returns whether an operator has skipped or replaced an event since the read.
    async fn lacks_repair(&self, instance: &Instance, tx: &Tx) -> Result<bool, StoreError> {
        Ok(instance.store.repeats.count(tx).await? != self.repairs)
    }

    /// Applies the events in the transaction that has cleared the tables and the inbox.
    pub(super) async fn apply(&self, processor: &Processor, tx: &Tx) -> Result<Refilled, StoreError> {
        let instance = processor.instance();
        // Clearing the inbox has waited for running repairs.
        if self.lacks_repair(instance, tx).await? {
            return Ok(Refilled::Interrupted);
        }
        instance.begin_turn(&self.record, true);
        let mut refill = Refill::new(processor, tx, self.retried);
        // Tracking an event needs a transaction of its own.
        instance.suspects().set_suspended(true);
        let result = with_deadlines(Box::pin(refill.run(&self.events))).await;
        instance.suspects().set_suspended(false);
        match result {
            Ok(()) => Ok(Refilled::Complete(refill.into_outcomes())),
            Err(AttemptError::Failed(failed)) => {
                Ok(Refilled::Stopped(Box::new(Stop { index: refill.finished(), failed })))
            }
            Err(AttemptError::Store(error)) => Err(error),
            Err(_) => Ok(Refilled::Interrupted),
        }
    }

    /// Drops the events from `index` on, if the rows of the `stored` record have not reached them either. Returns
    /// whether it has done so.
    pub(super) async fn drop_unreached(
        &mut self,
        instance: &Instance,
        stored: &Record,
        index: usize,
    ) -> Result<bool, StoreError> {
        let Some(rest @ [first, ..]) = self.events.get(index..) else { return Ok(false) };
        if is_filtered(stored, first) {
            return Ok(false);
        }
        for page in rest.chunks(PAGE_KEYS) {
            let keys: Vec<_> = page.iter().map(|event| key_of(event)).collect();
            let positions = instance.store.batches.positions(&ConnectionRef::pool(&instance.db), &keys).await?;
            if page.iter().zip(positions).any(|(event, position)| event.context.aggregate_sequence <= position) {
                return Ok(false);
            }
        }
        self.events.truncate(index);
        Ok(true)
    }

    /// Parks the event at which a rebuild has failed after running for `elapsed`. `tx` must exclude deliveries.
    ///
    /// Returns `false` if a repair may have resolved the failure.
    pub(super) async fn park(
        &self,
        instance: &Instance,
        tx: &Tx,
        stored: &Record,
        FailedAttempt { info, failure }: &FailedAttempt,
        elapsed: Duration,
    ) -> Result<bool, StoreError> {
        let Instance { name, config, store, .. } = instance;
        let Some(event) = info.event() else { return Ok(false) };
        let event_id = info.event_id;
        let position = store.positions.lock(tx, &key_of(event)).await?;
        if self.lacks_repair(instance, tx).await? {
            return Ok(false);
        }
        if let Some(earlier) = stored.projection.failed_event().filter(|earlier| *earlier != event_id)
            && store.processed.contains(tx, earlier).await?
        {
            store.parked.remove(tx, earlier).await?;
        }

        let parked = store.parked.get(tx, event_id).await?;
        let age = parked.as_ref().map(|parked| parked.age).unwrap_or_default();
        let mut state =
            park_state_after(failure, info.attempt, Circumstances { age, ..Circumstances::default() }, config);
        state.error = describe_halt(instance, event, failure).or(state.error);
        // A quarantine would also stop an instance that continues with the old rows.
        if state.reason == ParkReason::Quarantined {
            state.reason = ParkReason::Failing;
        }
        // Each attempt applies all earlier events again.
        state.retry_after = Some(state.retry_after.unwrap_or(MAX_OUTAGE_DELAY).max(elapsed * 10));
        if parked.is_some_and(|parked| parked.envelope.is_ok_and(|copy| copy == *event)) {
            store.parked.update(tx, event_id, &state).await?;
        } else {
            store.parked.remove(tx, event_id).await?;
            store.parked.insert(tx, event, &state).await?;
        }
        store.attempts.record(tx, event, info.attempt, &failure.describe()).await?;

        let is_unread = is_filtered(stored, event);
        if is_unread || info.sequence <= position {
            store.processed.insert(tx, event_id, false, None).await?;
        }
        if is_unread {
            // Otherwise dropping it would begin a sequence that the old rows do not read.
            unhandled::mark_late(tx, name, event_id).await?;
        }
        let mut entry = store.registry.lock(tx).await?;
        entry.record.projection.set_failed_event(event_id);
        store.registry.write(tx, &entry).await?;
        Ok(true)
    }
}
