//! The life of an instance: it registers, subscribes, reads the logs and then processes live events.
//!
//! Each *turn* reads the consumer's stored record and follows [`next_step`], whose role lasts until the record
//! changes, so a start, a takeover and the recovery from an error take the same path.
//!
//! `StartFrom::Now` reaches a source only until the registry records a subscription, so losing it cannot skip events. A
//! lost group resumes at the recorded time. A position would be exact, but would skip events in a recreated stream.

use std::{future::pending, mem, ops::ControlFlow, panic::resume_unwind, pin::pin, sync::Arc, time::Duration};

use chrono::TimeDelta;
use futures_util::future::{BoxFuture, OptionFuture, join, join_all, join3};
use sea_orm::DatabaseConnection;
use tokio::time::{Instant, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tracing::Instrument as _;

use super::{
    atomic::Declaration,
    beginning::Beginning,
    preflight::StandbyChecks,
    rebuild,
    record_poll::RecordPoll,
    step::{Action, Facts, LifecycleStep, next_step},
    switching,
};
use crate::{
    consumer::{
        base::{error::ConsumerError, types::Abort},
        delivery::{erasure::run_erasure_passes, isolation, processor::Processor},
        history::{catch_up, logs::Logs},
        instance::{
            heartbeat::{self, Heartbeat},
            retry::{UNRESPONSIVE_AFTER, outage_backoff, with_retry},
            shared::Instance,
            startup::{self, OlderEvents},
        },
        projection::{
            halt::{self, Upkeep},
            progress::{self, ProgressRecorder},
        },
        scheduling::{driver::work, jobs::retry_parked, reader::Reader},
    },
    db::{ConnectionRef, StoreError, autocommit, copy, failover::reconnect_if_read_only, is_outage, with_deadlines},
    store::{
        inbox::{
            halts::{self, Halt},
            instances::ConsumerState,
            record::{BEGINNING, Record},
            registry::Entry,
            states::Refusal,
        },
        outbox::subscriptions,
        stats::database,
    },
    telemetry::{chain, without_logging},
    transport::{BoxSource, ConsumerInfo, StartFrom},
};

/// How much of a broker's history a new projection reads besides its logs. This covers the difference between their
/// clocks, and reveals an active producer whose log was not given.
const OVERLAP: TimeDelta = TimeDelta::minutes(10);

/// How often a projection records its progress while it is processing events.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

/// Why a turn has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TurnError {
    /// Another turn may succeed.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Fatal(#[from] ConsumerError),
}

/// The last [`LifecycleStep`] of a turn, with the data that it needs.
pub(crate) enum Role {
    /// Waits until the record changes or this timeout expires.
    Wait(Duration),
    /// Retries the event at which the projection has halted.
    Retry(Record, Halt),
    /// Applies past events from the logs.
    CatchUp(Record, Logs),
    /// Applies new events from the source.
    Live(Record),
}

impl Role {
    const IDLE: Self = Self::Wait(Duration::MAX);
}

/// The step after a turn.
enum AfterTurn {
    Turn,
    /// See [`Role::Wait`].
    Wait(Duration),
    End,
}

/// Runs until the source closes, `shutdown` is cancelled or a fatal error occurs, and then waits for running jobs.
///
/// Reaching the shutdown timeout or dropping this future aborts the jobs, which rolls back their transactions and
/// leaves them unacknowledged.
pub(crate) async fn run(
    processor: Processor,
    source: BoxSource<'_>,
    shutdown: CancellationToken,
) -> Result<(), ConsumerError> {
    let processor = Arc::new(processor);
    let instance = processor.instance();
    let feed = source.database();
    let reader = Reader::new(source, instance.status.clone(), instance.db.clone());
    let mut running = pin!(with_deadlines(Box::pin(run_until_shutdown(&processor, reader, feed))));
    tokio::select! {
        result = &mut running => return result,
        () = shutdown.cancelled() => instance.shutdown.cancel(),
    }
    running.await
}

async fn run_until_shutdown(
    processor: &Arc<Processor>,
    mut reader: Reader<'_>,
    feed: Option<DatabaseConnection>,
) -> Result<(), ConsumerError> {
    let instance = processor.instance();
    let Instance { name, db, config, quota, sagas, status, .. } = instance;
    let limit = UNRESPONSIVE_AFTER.min(config.shutdown_timeout);
    let mut lifecycle = Lifecycle::new(processor);
    let entry = match instance.finish_within(limit, lifecycle.start(feed)).await {
        Some(Ok(entry)) if !instance.shutdown.is_cancelled() => entry,
        Some(Err(Abort::Fatal(error))) => return Err(error),
        _ => return Ok(()),
    };
    reader.follow_server(entry.record.server());
    // Subscribing publishes the pending events, so the search for older ones must come first.
    let must_search = lifecycle.findings.feed.is_some() && entry.record.is_undecided();
    if !config.is_exclusive() && config.logs.is_empty() && !must_search && lifecycle.findings.is_registered {
        reader.prepare(lifecycle.describe(&entry.record), entry.record.is_undecided()).await;
    }
    let _running = status.running_guard();
    // Rebound so that the source is dropped before the consumer is reported as stopped.
    let mut reader = reader;
    let stop = instance.shutdown.child_token();
    let mut heartbeat = Heartbeat::new(instance);
    let cleanup = config.retention.cleanup_future(db, name, status.clone(), stop.clone())?;
    let deadlines = join_all(sagas.iter().map(|saga| saga.run_timers(db, quota, status, &stop)));
    let upkeep = join(run_erasure_passes(instance, &stop), isolation::maintain(instance, &stop));
    let admitted = lifecycle.findings.admitted.clone();
    let maintenance = Box::pin(async {
        stop.run_until_cancelled(admitted.cancelled()).await;
        if admitted.is_cancelled() {
            join3(instance.finish_within(heartbeat::SHUTDOWN_LIMIT, upkeep), OptionFuture::from(cleanup), deadlines)
                .await;
        }
    });
    let turns = async {
        let _stop = stop.clone().drop_guard();
        let result = lifecycle.take_turns(&mut reader).await;
        // Unfinished jobs have been dropped by now. They may have held the connection that the source needs.
        let _ = timeout(limit, reader.disconnect()).await;
        result
    };
    let life = async {
        let result = heartbeat.during(Box::pin(turns)).await;
        if let Err(error) = &result {
            status.record_error(&chain(error));
        }
        heartbeat.finish(result.is_err()).await;
        result
    };
    join(life, instance.finish_within(config.shutdown_timeout, maintenance)).await.0
}

/// The state that one turn leaves for the next.
#[derive(Default)]
pub(crate) struct TurnState {
    facts: Facts,
    has_begun: bool,
    /// The row at the start of the last turn.
    loaded: Option<Entry>,
    /// That row, if the watch has just found it unchanged.
    confirmed: Option<Entry>,
    /// When a reset for this version may be attempted again after a refusal.
    pub(crate) refused_until: Option<Instant>,
    /// Whether that refusal is an error of the reset, which may quote the application's rows.
    has_failed_reset: bool,
    checks: StandbyChecks,
    pub(crate) upkeep: Upkeep,
}

/// The data that the actions of one turn have loaded.
struct Loaded {
    entry: Entry,
    halt: Option<Halt>,
    logs: Logs,
}

pub(crate) struct Lifecycle<'a> {
    processor: &'a Arc<Processor>,
    instance: &'a Instance,
    findings: Findings,
}

/// The facts that an instance establishes at startup.
#[derive(Clone, Default)]
pub(crate) struct Findings {
    pub(crate) inbox_id: String,
    /// Whether the record was supported and had this version, so that it has the settings of this release.
    is_registered: bool,
    /// Cancelled once the record has had this instance's version, which lets its maintenance begin.
    admitted: CancellationToken,
    /// The database of the source, if that is the database transport.
    pub(crate) feed: Option<DatabaseConnection>,
    /// Found before the relays of the consumer's service have started.
    older_events: OlderEvents,
}

impl<'a> Lifecycle<'a> {
    pub(crate) fn new(processor: &'a Arc<Processor>) -> Self {
        Self::resume(processor, Findings::default())
    }

    pub(crate) fn resume(processor: &'a Arc<Processor>, findings: Findings) -> Self {
        Self { processor, instance: processor.instance(), findings }
    }

    #[cfg(feature = "testing")]
    pub(crate) fn into_findings(self) -> Findings {
        self.findings
    }

    pub(crate) fn start(&mut self, feed: Option<DatabaseConnection>) -> BoxFuture<'_, Result<Entry, Abort>> {
        Box::pin(async move {
            let instance = self.instance;
            let has_effects = self.processor.handlers().has_effects();
            self.findings.inbox_id = startup::check(instance).await?;
            if feed.is_none()
                && let Err(error) = copy::check_transport(true)
            {
                return Err(Abort::Fatal(ConsumerError::InvalidConfig(error.to_string())));
            }
            startup::check_source(instance, feed.as_ref()).await?;
            with_retry(instance, || autocommit::check_flush(&instance.db)).await?;
            if let Some(db) = &feed {
                let _ = instance.feed.set(db.clone());
            }
            self.findings.feed = feed;
            if let Some(error) = with_retry(instance, || Declaration::of(instance).find_refusal()).await? {
                return Err(Abort::Fatal(error));
            }
            let entry = startup::register(instance).await?;
            self.findings.is_registered = entry.record.is_supported() && instance.config.has_version_of(&entry.record);
            if instance.config.is_in_service && self.findings.feed.is_none() && entry.record.is_undecided() {
                self.findings.older_events =
                    with_retry(instance, || startup::search_service(instance, &entry.record)).await?;
            }
            heartbeat::register(instance).await?;
            self.admit(&entry.record).await?;
            if !self.findings.admitted.is_cancelled() {
                heartbeat::challenge_peers(instance).await?;
            }
            startup::warn_if_pool_is_small(instance, has_effects);

            Ok(entry)
        })
    }

    /// Completes the startup when the record first has this version.
    async fn admit(&self, record: &Record) -> Result<(), Abort> {
        if self.instance.config.has_version_of(record) && !self.findings.admitted.is_cancelled() {
            isolation::detect(self.instance).await?;
            heartbeat::check_peers(self.instance).await?;
            self.findings.admitted.cancel();
        }
        Ok(())
    }

    async fn register(&self) -> Result<Entry, Abort> {
        let entry = startup::register(self.instance).await?;
        self.admit(&entry.record).await?;
        self.instance.status.set_refusal(None);
        Ok(entry)
    }

    async fn take_turns(&self, reader: &mut Reader<'_>) -> Result<(), ConsumerError> {
        let Instance { db, config, status, .. } = self.instance;
        let mut polls = RecordPoll::new(self.instance, None);
        let mut retries = outage_backoff();
        let mut outage = None;
        let mut kept = TurnState::default();
        loop {
            let limit = UNRESPONSIVE_AFTER.min(config.shutdown_timeout);
            let prepared = self.instance.finish_within(limit, without_logging(self.prepare(reader, &mut kept))).await;
            let result = match prepared.unwrap_or(Ok(Role::IDLE)) {
                Ok(role) => {
                    drop(outage.take());
                    if !matches!(role, Role::Wait(_)) {
                        polls.suspend();
                    }
                    self.take_turn(reader, role).await
                }
                Err(error) => Err(error),
            };
            let delay = match result {
                Ok(AfterTurn::End) => return Ok(()),
                Ok(AfterTurn::Turn) => Duration::ZERO,
                Ok(AfterTurn::Wait(limit)) => {
                    let waited = self.instance.shutdown.run_until_cancelled(polls.wait(kept.loaded.take(), limit));
                    kept.confirmed = waited.await.flatten().map(|confirmed| confirmed.entry);
                    Duration::ZERO
                }
                Err(TurnError::Fatal(error)) => return Err(error),
                Err(TurnError::Store(error)) if error.is_closed() => return Err(ConsumerError::Closed(error)),
                Err(TurnError::Store(error)) => {
                    // The outage of another database's log must not affect readiness.
                    if let Some(cause) = error.database_error().filter(|cause| is_outage(cause)) {
                        reconnect_if_read_only(db, cause);
                        outage = config.logs.is_empty().then(|| status.outage_guard());
                    }
                    self.report(&error);
                    retries.next()
                }
            };
            if self.instance.shutdown.is_cancelled() || self.instance.sleep(delay).await.is_err() {
                return Ok(());
            }
        }
    }

    fn report(&self, error: &StoreError) {
        let Instance { db, status, .. } = self.instance;
        status.record_retry(db, error, "failed to read a log or the consumer's record; retrying");
    }

    /// Performs the actions that [`next_step`] requires, and returns the role that follows them.
    pub(crate) fn prepare<'f>(
        &'f self,
        reader: &'f mut Reader<'_>,
        kept: &'f mut TurnState,
    ) -> BoxFuture<'f, Result<Role, TurnError>> {
        Box::pin(async move {
            let Instance { db, config, store, status, .. } = self.instance;
            let entry = match kept.confirmed.take() {
                Some(entry) => entry,
                None => store.registry.load(db).await?,
            };
            kept.loaded = Some(entry.clone());
            status.set_paused(entry.is_paused);
            let before = status.current();
            kept.facts.begin_turn(&entry.record);
            kept.facts.reads_feed = self.findings.feed.is_some();
            if !mem::replace(&mut kept.has_begun, true) {
                kept.facts.is_registered = self.findings.is_registered;
            }
            kept.facts.was_refused = kept.refused_until > Some(Instant::now());
            kept.facts.is_check_due = kept.checks.is_due();
            kept.facts.was_connected = before.source_connected;
            kept.facts.was_standby = before.is_standby();
            kept.facts.was_halted = before.halted_at.is_some();
            let mut loaded = Loaded { entry, halt: None, logs: Logs::default() };
            loop {
                kept.facts.lease = store.registry.lease(&loaded.entry);
                kept.facts.is_paused = loaded.entry.is_paused;
                match next_step(config, &loaded.entry.record, &kept.facts) {
                    LifecycleStep::Do(action) => {
                        if self.perform(action, reader, kept, &mut loaded).await?.is_break() {
                            return Ok(Role::IDLE);
                        }
                        kept.facts.complete(action);
                    }
                    LifecycleStep::Wait(limit) => return Ok(Role::Wait(limit)),
                    LifecycleStep::Retry => {
                        let Some(halt) = loaded.halt else { return Ok(Role::IDLE) };
                        if halt.due_in != Some(Duration::ZERO) {
                            store.parked.reschedule_failed(db).await?;
                        }
                        return Ok(Role::Retry(loaded.entry.record, halt));
                    }
                    LifecycleStep::CatchUp => return Ok(Role::CatchUp(loaded.entry.record, loaded.logs)),
                    LifecycleStep::Live => return Ok(Role::Live(loaded.entry.record)),
                }
            }
        })
    }

    /// Performs one action and notes its results. Breaks if a shutdown has interrupted it.
    async fn perform(
        &self,
        action: Action,
        reader: &mut Reader<'_>,
        TurnState { facts, upkeep, refused_until, has_failed_reset, checks, .. }: &mut TurnState,
        Loaded { entry, halt, logs }: &mut Loaded,
    ) -> Result<ControlFlow<()>, TurnError> {
        let instance @ Instance { name, db, config, store, status, presence, shutdown, .. } = self.instance;
        match action {
            Action::Register => {
                *entry = match self.register().await {
                    Ok(entry) => entry,
                    Err(Abort::Fatal(error)) => return Err(error.into()),
                    Err(_) => return Ok(ControlFlow::Break(())),
                };
                facts.is_registered = entry.record.is_supported();
            }
            Action::Unregister => {}
            Action::FindVersions => {
                facts.lower_versions =
                    rebuild::lower_versions(instance, &ConnectionRef::pool(db), &entry.record).await?;
                facts.is_steady = presence.covers_reset_window(Instant::now());
            }
            Action::CheckReset => checks.run(self.processor, self.findings.feed.as_ref(), entry).await?,
            Action::Reset => {
                let began = Instant::now();
                let feed = self.findings.feed.as_ref();
                let refusal = rebuild::run(self.processor, feed, entry, rebuild::Method::AtomicIfPossible).await?;
                if let Some(refusal) = refusal.filter(|_| !config.has_version_of(&entry.record)) {
                    status.set_refusal(Some(refusal.to_string()));
                    *has_failed_reset = matches!(refusal, Refusal::Reset(_));
                    // The attempt may have deleted a large inbox before it was rolled back. A failed event has its
                    // own delay, which a repair ends.
                    let delay = presence.reset_window().max(began.elapsed() * 20);
                    *refused_until = (!matches!(refusal, Refusal::FailedEvent(_))).then(|| Instant::now() + delay);
                }
            }
            Action::ClaimTables => facts.owns_tables = self.claim_tables(entry).await?,
            Action::ClaimLease => {
                if !store.registry.claim(db, entry, config.lease).await? && entry.has_lapsed_lease() {
                    status.record_error("cannot take over while another instance has an open transaction");
                }
            }
            Action::ReleaseLease => store.registry.release(db).await?,
            Action::Connect => {
                reader.prepare(self.describe(&entry.record), facts.was_undecided).await;
                tokio::select! {
                    biased;
                    result = reader.connect() => result.map_err(ConsumerError::Source)?,
                    () = shutdown.cancelled() => return Ok(ControlFlow::Break(())),
                }
                facts.subscription = reader.subscription().map(|subscription| subscription.id);
            }
            Action::Disconnect => timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await.unwrap_or_default(),
            Action::Report(state) => match instance.version_problem(&entry.record) {
                Some(_) if *has_failed_reset => {
                    status.set_other_version("the reset for this version has failed; `outbox doctor` shows the error");
                }
                Some(problem) => status.set_other_version(&problem),
                None => status.set_state(state, entry),
            },
            Action::FindFeedReader => facts.has_feed_reader = store.heartbeat.has_feed_reader(db).await?,
            Action::LeaveFeed => switching::leave_feed(instance, entry).await?,
            Action::JoinFeed => {
                if let Some(subscription) = reader.subscription() {
                    let (joined, producer_id) = switching::join_feed(instance, &subscription).await?;
                    (*entry, facts.joined_feed) = (joined, Some(producer_id));
                }
            }
            Action::FindHalt => {
                *halt = halts::first_failure(db, name).await?;
                status.set_halted_at(halt.as_ref().map(|halt| halt.event_id));
                facts.retry_in = halt.as_ref().map(|halt| halt::next_attempt(instance, halt).unwrap_or(Duration::MAX));
            }
            Action::MaintainLog => {
                if let (Some(log), Some(halt)) = (&self.findings.feed, halt) {
                    upkeep.run(instance, log, halt).await.unwrap_or_else(|error| self.report(&error));
                }
            }
            Action::FindUnhandled => {
                self.find_unhandled(&entry.record).await.unwrap_or_else(|error| self.report(&error));
            }
            Action::Activate => *entry = startup::activate(instance, entry.clone()).await?,
            Action::FindOlderEvents => facts.has_older_events = Some(self.has_older_events(&entry.record).await?),
            Action::Begin => *entry = self.begin(reader, &entry.record, facts).await?,
            Action::PlanCatchUp => {
                *logs = Logs::open(instance, &entry.record, reader.log().as_ref()).await?;
                facts.can_catch_up = self.plan(logs, entry).await?;
            }
            Action::ClearUnknownWait => {
                *entry = store.registry.update(db, &|entry| entry.record.clear_unknown_wait()).await?;
            }
            Action::UnprotectLog => {
                if let Some(log) = reader.log() {
                    // A later protection belongs to a rebuild that is about to reset the projection.
                    let until = entry.record.catch_up.finished_at().filter(|_| config.is_projection());
                    subscriptions::unprotect_log(&log, name, until).await?;
                }
            }
            Action::RescheduleParked => {
                store.parked.reschedule_on_startup(db, config.joins_mid_stream(&entry.record)).await?;
                instance.reschedule_documents().await?;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Returns whether the declared tables are the projection's own.
    async fn claim_tables(&self, entry: &mut Entry) -> Result<bool, StoreError> {
        let Instance { db, store, .. } = self.instance;
        let conflict = startup::claim_tables(self.instance, &entry.record).await?;
        if conflict.as_ref() != entry.record.projection.table_conflict() {
            let change = |stored: &mut Entry| {
                if self.instance.config.has_version_of(&stored.record) {
                    stored.record.projection.set_table_conflict(conflict.clone());
                }
            };
            *entry = store.registry.update(db, &change).await?;
        }
        Ok(conflict.is_none())
    }

    async fn find_unhandled(&self, record: &Record) -> Result<(), StoreError> {
        let logs = Logs::open(self.instance, record, self.findings.feed.as_ref()).await?;
        progress::find_unhandled(self.instance, &logs, record).await
    }

    async fn has_older_events(&self, record: &Record) -> Result<bool, StoreError> {
        let Instance { db, config, .. } = self.instance;
        let mut lacks_log = self.findings.older_events == OlderEvents::Unhandled;
        for log in &config.logs {
            lacks_log = lacks_log && !database::is_same(db, log).await?;
        }
        let mut has_older = lacks_log || self.findings.older_events == OlderEvents::Handled;
        for log in config.logs.iter().chain(&self.findings.feed) {
            has_older = has_older || startup::has_older_events(config, record, log).await?;
        }
        Ok(has_older)
    }

    /// Describes the consumer to its source.
    fn describe(&self, record: &Record) -> ConsumerInfo {
        let config = &self.instance.config;
        // If the transport has lost the subscription, starting from now again would skip events.
        let is_now = !record.input().is_subscribed() && record.start() == Some(record.created_at());
        let overlap = (config.is_projection() && !config.logs.is_empty()).then(|| record.created_at() - OVERLAP);
        ConsumerInfo {
            inbox_id: self.findings.inbox_id.clone(),
            allows_reordering: config.is_ordered()
                && !config.quarantines_gaps()
                && !config.joins_mid_stream(record)
                && record.coverage.added_aggregates().is_empty(),
            is_exclusive: config.is_exclusive(),
            expects_broker: self.findings.feed.is_none(),
            assignment: Some(Arc::clone(&self.instance.presence.assignment)),
            peers_connected: config.peers_connected.clone(),
            read_ahead: config.read_ahead(),
            start_from: if is_now { StartFrom::Now } else { StartFrom::Beginning },
            started_at: record.start().filter(|start| *start > BEGINNING).or(overlap),
            ..ConsumerInfo::new(&*self.instance.name)
        }
    }

    async fn begin(&self, reader: &mut Reader<'_>, record: &Record, facts: &Facts) -> Result<Entry, StoreError> {
        let Instance { db, config, store, .. } = self.instance;
        let logs = Logs::open(self.instance, record, reader.log().as_ref()).await?;
        let beginning = Beginning {
            feed: facts.joined_feed.clone().zip(facts.subscription),
            is_complete: reader.subscription().is_some_and(|subscription| subscription.is_complete),
            logs: logs.ids().collect(),
            has_older_events: facts.has_older_events == Some(true) || reader.had_backlog(),
            service_events: self.findings.older_events,
        };
        let entry = store.registry.update(db, &|entry| beginning.apply(config, &mut entry.record)).await?;
        reader.prepare(self.describe(&entry.record), false).await;
        Ok(entry)
    }

    /// Checks and measures the logs, and stores the result. Returns whether the catch-up can proceed.
    fn plan<'b>(&'b self, logs: &'b Logs, entry: &'b mut Entry) -> BoxFuture<'b, Result<bool, StoreError>> {
        Box::pin(async move {
            let registry = &self.instance.store.registry;
            let before = entry.record.clone();
            let mut planned = before.clone();
            if let Some(log) = logs.feed() {
                subscriptions::protect_log(log, &entry.name, false).await?;
            }
            logs.check(&mut planned).await?;
            if planned.waiting().is_none() {
                logs.measure(&mut planned, entry.now).await?;
            }
            if planned != before {
                let store = |entry: &mut Entry| {
                    if registry.is_reader(entry) && entry.record == before {
                        entry.record = planned.clone();
                    }
                };
                *entry = registry.update(&self.instance.db, &store).await?;
            }
            Ok(entry.record == planned && planned.waiting().is_none())
        })
    }

    fn take_turn<'f>(&'f self, reader: &'f mut Reader<'_>, role: Role) -> BoxFuture<'f, Result<AfterTurn, TurnError>> {
        Box::pin(async move {
            let record = match role {
                Role::Wait(limit) => return Ok(AfterTurn::Wait(limit)),
                Role::Retry(record, halt) => {
                    self.instance.begin_turn(&record, true);
                    retry_parked(self.processor, halt.ordering_key).await?;
                    return Ok(AfterTurn::Turn);
                }
                Role::CatchUp(record, logs) => return self.catch_up(&logs, &record).await.map(|()| AfterTurn::Turn),
                Role::Live(record) => record,
            };
            if reader.follow_server(record.server()) {
                let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
                return Ok(AfterTurn::Turn);
            }
            self.instance.begin_turn(&record, reader.log().is_some());
            let stop = self.instance.shutdown.child_token();
            let log = reader.log();
            let watch = async {
                if record.can_be_superseded() {
                    without_logging(self.watch(&record, log.as_ref())).await;
                } else {
                    pending::<()>().await;
                }
            };
            let has_ended = stop.child_token();
            let working = async {
                let _ended = has_ended.clone().drop_guard();
                self.work_during(reader, &record, &stop, watch).await
            };
            join(working, self.send_documents(&record, has_ended.clone())).await.0?;
            if !stop.is_cancelled() || self.instance.shutdown.is_cancelled() {
                return Ok(AfterTurn::End);
            }
            // The dropped deliveries must come again before those that the source has buffered.
            let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
            Ok(AfterTurn::Turn)
        })
    }

    /// Runs the sender of an index until `stop` is cancelled, and waits for its last call.
    async fn send_documents(&self, record: &Record, stop: CancellationToken) {
        let Some(sender) = self.processor.sender(record) else { return };
        // In this task, an index that blocks its thread would also stop the heartbeat.
        let sending = with_deadlines(sender.run(self.findings.feed.clone(), stop));
        let task = AbortOnDropHandle::new(crate::task::spawn(sending.in_current_span()));
        if let Some(Err(error)) = self.instance.finish_within(self.instance.config.shutdown_timeout, task).await
            && let Ok(panic) = error.try_into_panic()
        {
            resume_unwind(panic);
        }
    }

    /// Reads the logs until they end or the record changes.
    fn catch_up<'b>(&'b self, logs: &'b Logs, record: &'b Record) -> BoxFuture<'b, Result<(), TurnError>> {
        Box::pin(async move {
            self.instance.begin_turn(record, true);
            let (source, feed) = catch_up::start(self.instance, logs, record);
            let mut reader = Reader::new(Box::new(source), self.instance.status.clone(), self.instance.db.clone());
            let stop = self.instance.shutdown.child_token();
            Ok(self.work_during(&mut reader, record, &stop, without_logging(feed)).await?.unwrap_or(Ok(()))?)
        })
    }

    /// Processes deliveries until `future` completes, and returns its output unless the work has ended first.
    async fn work_during<T>(
        &self,
        reader: &mut Reader<'_>,
        record: &Record,
        stop: &CancellationToken,
        future: impl Future<Output = T>,
    ) -> Result<Option<T>, ConsumerError> {
        let mut working = pin!(work(self.processor, reader, record, stop));
        let output = tokio::select! {
            result = &mut working => return result.map(|()| None),
            output = future => output,
        };
        stop.cancel();
        working.await.map(|()| Some(output))
    }

    /// Waits until a change of the record ends the turn. Keeps a read model's progress up to date.
    fn watch<'f>(&'f self, turn: &'f Record, log: Option<&'f DatabaseConnection>) -> BoxFuture<'f, ()> {
        Box::pin(async move {
            let Instance { db, config, store, status, .. } = self.instance;
            let mut polls = RecordPoll::new(self.instance, turn.is_read_model().then(|| config.tables()));
            let (mut progress, mut last) = (None, None);
            let mut processed = status.current().processed();
            loop {
                let is_busy = mem::replace(&mut processed, status.current().processed()) != processed;
                let confirmed = polls.wait(last.take(), if is_busy { BUSY_INTERVAL } else { Duration::MAX }).await;
                let step = async {
                    let (mut entry, idle_pool) = match confirmed {
                        Some(confirmed) => (confirmed.entry, confirmed.is_clear.then(|| polls.db())),
                        None => (store.registry.load(db).await?, None),
                    };
                    if !entry.record.is_same_turn(turn) {
                        return Ok(None);
                    }
                    if !turn.is_read_model() {
                        return Ok(Some(entry));
                    }
                    status.set_state(ConsumerState::Running, &entry);
                    let progress = match &mut progress {
                        Some(progress) => progress,
                        unopened => unopened.insert(ProgressRecorder::new(
                            self.instance,
                            Logs::open(self.instance, turn, log).await?,
                            turn,
                        )),
                    };
                    progress.update(&mut entry, idle_pool).await?;
                    status.set_state(ConsumerState::Running, &entry);
                    Ok(Some(entry))
                };
                match step.await {
                    Ok(None) => return,
                    Ok(entry) => last = entry,
                    Err(error) => self.report(&error),
                }
            }
        })
    }
}
