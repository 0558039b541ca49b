//! The life of an instance: it registers, subscribes, reads the logs and then processes live events.
//!
//! The consumer's stored record decides what an instance does. Each *turn* reads that record and acts on it until it
//! changes, so a start, a takeover and the recovery from an error take the same path.
//!
//! `StartFrom::Now` reaches a source only until the registry records a subscription, so losing it cannot skip events. A
//! lost group resumes at the recorded time. A position would be exact, but would skip events in a recreated stream.

use std::{future::pending, mem, pin::pin, sync::Arc, time::Duration};

use chrono::TimeDelta;
use futures_util::future::{BoxFuture, OptionFuture, join, join_all, join3};
use sea_orm::DatabaseConnection;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::moving;
use crate::{
    backoff::Backoff,
    consumer::{
        base::{config::OrderPolicy, error::ConsumerError, types::Halt},
        delivery::{erasure::scrub_periodically, isolation, processor::Processor},
        history::{catch_up, logs::Logs},
        instance::{
            heartbeat::{self, Heartbeat},
            retry::{UNRESPONSIVE_AFTER, outage_backoff, with_retry},
            shared::Instance,
            startup::{self, OlderEvents},
        },
        projection::{
            progress::{self, Progress},
            stop::{self, Upkeep},
        },
        scheduling::{driver::work, jobs::retry_parked, reader::Reader},
    },
    db::{StoreError, autocommit, copy, failover::reconnect_if_read_only, is_outage, with_deadlines},
    store::{
        inbox::{
            instances::ConsumerState,
            record::{BEGINNING, Record, Stage},
            registry::Entry,
            states::{Input, Order, WaitReason},
            stops::{self, Stop},
        },
        outbox::subscriptions,
    },
    telemetry::{chain, quiet},
    transport::{BoxSource, ConsumerInfo, StartFrom},
};

/// How much of a broker's history a new projection reads besides its logs. This covers the difference between their
/// clocks, and reveals an active producer whose log was not given.
const OVERLAP: TimeDelta = TimeDelta::minutes(10);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a projection records its progress while it is processing events.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);

const HAS_NO_LOG: &str = "it has read only what its broker retained; pass each outbox to `log` and rebuild it";

/// Why a turn has failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TurnError {
    /// Another turn may succeed.
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Fatal(#[from] ConsumerError),
}

/// The action that an instance takes after reading the consumer's stored record.
pub(crate) enum Role {
    /// Waits until the record changes or this timeout expires.
    Wait(Duration),
    /// Retries the event at which the projection has stopped.
    Retry(Record, Stop),
    /// Applies past events from the logs.
    CatchUp(Record, Logs),
    /// Applies new events from the source.
    Live(Record),
}

impl Role {
    const IDLE: Self = Self::Wait(Duration::MAX);
}

/// The step after a turn.
enum Next {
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
    let reader = Reader::new(source, instance.status.clone());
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
        Some(Err(Halt::Fatal(error))) => return Err(error),
        _ => return Ok(()),
    };
    reader.follow_server(entry.record.server);
    // Subscribing publishes the pending events, so the search for older ones must come first.
    let must_search = lifecycle.findings.feed.is_some() && entry.record.is_undecided();
    if !config.is_serial() && config.logs.is_empty() && !must_search && entry.record.is_supported() {
        reader.prepare(lifecycle.describe(&entry.record), entry.record.is_undecided()).await;
    }
    let _running = status.running_guard();
    // Rebound so that the source is dropped before the consumer is reported as stopped.
    let mut reader = reader;
    let stop = instance.shutdown.child_token();
    let mut heartbeat = Heartbeat::new(instance);
    let cleanup = config.retention.cleanup_future(db, name, status.clone(), stop.clone())?;
    let deadlines = join_all(sagas.iter().map(|saga| saga.run_timers(db, quota, status, &stop)));
    let upkeep = join(scrub_periodically(instance, &stop), isolation::maintain(instance, &stop));
    let maintenance = Box::pin(join3(
        instance.finish_within(heartbeat::SHUTDOWN_LIMIT, upkeep),
        OptionFuture::from(cleanup),
        deadlines,
    ));
    let turns = async {
        let _stop = stop.clone().drop_guard();
        let result = Box::pin(lifecycle.take_turns(&mut reader)).await;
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
    owns_tables: bool,
    is_registered: bool,
    /// The producer ID of the feed, once this instance has joined it.
    joined_feed: Option<String>,
    /// The result of the first search. A second one would find the events that the subscription has published.
    has_older_events: Option<bool>,
    pub(crate) upkeep: Upkeep,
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
    /// Whether the record was supported, so that it has the settings of this release.
    is_registered: bool,
    /// The database of the source, if that is the database transport.
    feed: Option<DatabaseConnection>,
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

    pub(crate) fn start(&mut self, feed: Option<DatabaseConnection>) -> BoxFuture<'_, Result<Entry, Halt>> {
        Box::pin(async move {
            let instance = self.instance;
            let has_effects = self.processor.has_effects();
            self.findings.inbox_id = startup::check(instance).await?;
            if feed.is_none()
                && let Err(error) = copy::check_transport(true)
            {
                return Err(Halt::Fatal(ConsumerError::InvalidConfig(error.to_string())));
            }
            startup::check_order(instance, feed.as_ref()).await?;
            with_retry(instance, || autocommit::check_flush(&instance.db)).await?;
            self.findings.feed = feed;
            let entry = startup::register(instance).await?;
            self.findings.is_registered = entry.record.is_supported();
            if instance.config.is_in_service && self.findings.feed.is_none() && entry.record.is_undecided() {
                self.findings.older_events =
                    with_retry(instance, || Box::pin(startup::search_service(instance, &entry.record))).await?;
            }
            isolation::detect(instance).await?;
            heartbeat::register(instance).await?;
            startup::warn_if_pool_is_small(instance, has_effects);

            Ok(entry)
        })
    }

    async fn claim(&self, entry: &mut Entry) -> Result<bool, StoreError> {
        let Instance { db, config, store, .. } = self.instance;
        let is_reader = Box::pin(store.registry.claim(db, entry, config.lease)).await?;
        if !is_reader && entry.has_lapsed_lease() {
            self.instance
                .status
                .record_error("cannot take over while another instance or a rebuild has an open transaction");
        }
        Ok(is_reader)
    }

    async fn release(&self, entry: &Entry) -> Result<(), StoreError> {
        let Instance { db, store, .. } = self.instance;
        if store.registry.is_reader(entry) {
            store.registry.release(db).await?;
        }

        Ok(())
    }

    /// Returns the delays between two reads of the record.
    fn poll_delays(&self) -> Backoff {
        Backoff::new(MIN_POLL_INTERVAL, Duration::from_secs(1).min(self.instance.config.lease / 3))
    }

    async fn take_turns(&self, reader: &mut Reader<'_>) -> Result<(), ConsumerError> {
        let Instance { db, config, status, .. } = self.instance;
        let mut polls = self.poll_delays();
        let mut retries = outage_backoff();
        let mut outage = None;
        let mut kept = TurnState::default();
        loop {
            let limit = UNRESPONSIVE_AFTER.min(config.shutdown_timeout);
            let prepared = self.instance.finish_within(limit, Box::pin(quiet(self.prepare(reader, &mut kept)))).await;
            let result = match prepared.unwrap_or(Ok(Role::IDLE)) {
                Ok(role) => {
                    drop(outage.take());
                    Box::pin(self.take_turn(reader, role)).await
                }
                Err(error) => Err(error),
            };
            let delay = match result {
                Ok(Next::End) => return Ok(()),
                Ok(Next::Turn) => Duration::ZERO,
                Ok(Next::Wait(limit)) => polls.next().min(limit),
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

    pub(crate) fn report(&self, error: &StoreError) {
        let consumer = &*self.instance.name;
        let error = chain(error);
        tracing::warn!(consumer, error, "failed to read a log or the consumer's record; retrying");
        self.instance.status.record_error(&error);
    }

    /// Subscribes, and decides what this instance does next.
    pub(crate) async fn prepare(&self, reader: &mut Reader<'_>, kept: &mut TurnState) -> Result<Role, TurnError> {
        let Instance { db, config, store, status, .. } = self.instance;
        let mut entry = store.registry.load(db).await?;
        status.set_paused(entry.is_paused);
        if !entry.record.is_supported() {
            self.release(&entry).await?;
            status.set_state(ConsumerState::Standby, &entry);
            let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
            return Ok(Role::IDLE);
        }
        if !self.findings.is_registered && !kept.is_registered {
            match startup::register(self.instance).await {
                Err(Halt::Fatal(error)) => return Err(error.into()),
                result => kept.is_registered = result.is_ok_and(|entry| entry.record.is_supported()),
            }
            return Ok(Role::IDLE);
        }
        kept.owns_tables = kept.owns_tables || Box::pin(self.claim_tables(reader, &mut entry)).await?;
        if !kept.owns_tables || !Box::pin(self.leave_feed(reader, &mut entry)).await? {
            return Ok(Role::IDLE);
        }
        // An instance releases the lease when the projection stops, so a standby can save a query until then.
        let is_running =
            entry.is_leased() && !store.registry.is_reader(&entry) && status.current().stopped_at.is_none();
        let stop =
            if config.keeps_feed_order() && !is_running { stops::first_failure(db, &entry.name).await? } else { None };
        status.set_stopped_at(stop.as_ref().map(|stop| stop.event_id));
        if let Some(stop) = stop {
            let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
            return Ok(Box::pin(self.prepare_retry(entry, stop, &mut kept.upkeep)).await?);
        }
        let was_active = store.registry.is_reader(&entry) && !status.current().standby;
        if config.is_serial() && !self.claim(&mut entry).await? {
            Box::pin(self.stand_by(reader, &entry)).await;
            return Ok(entry.lease_left().map_or(Role::IDLE, Role::Wait));
        }
        if config.is_projection && !was_active {
            entry = startup::activate(self.instance, entry).await?;
        }
        let Some(mut entry) = Box::pin(self.subscribe(reader, entry, kept)).await? else { return Ok(Role::IDLE) };
        if self.must_leave_feed(&entry.record) || (config.is_serial() && !store.registry.is_reader(&entry)) {
            // Another instance has joined the feed or taken the lease during this turn.
            return Ok(Role::IDLE);
        }
        if entry.record.stage == Stage::Live && matches!(entry.record.waiting, Some(WaitReason::Unknown(_))) {
            store.registry.update(db, &|entry| entry.record.clear_unknown_wait()).await?;
            return Ok(Role::IDLE);
        }
        let is_reader = entry.record.stage == Stage::Reading && self.claim(&mut entry).await?;
        let mut logs = Logs::default();
        let state = match entry.record.stage {
            Stage::New => ConsumerState::Waiting,
            Stage::Reading if !is_reader => ConsumerState::Standby,
            Stage::Reading => {
                logs = Box::pin(Logs::open(self.instance, &entry.record, reader.log().as_ref())).await?;
                if self.plan(&logs, &mut entry).await? { ConsumerState::CatchingUp } else { ConsumerState::Waiting }
            }
            Stage::Live => {
                if !config.is_serial() {
                    self.release(&entry).await?;
                }
                if let Some(log) = reader.log() {
                    // A later protection belongs to a rebuild that is about to reset the projection.
                    let until = entry.record.catch_up.finished_at.filter(|_| config.is_projection);
                    subscriptions::unprotect_log(&log, &entry.name, until).await?;
                }
                ConsumerState::Running
            }
        };
        let has_work = matches!(state, ConsumerState::Running | ConsumerState::CatchingUp);
        if has_work && status.current().standby {
            // An older release may have parked events while this one stood by.
            store.parked.reschedule_on_startup(db, config.joins_mid_stream(&entry.record)).await?;
        }
        status.set_state(state, &entry);
        Ok(match state {
            ConsumerState::Running => Role::Live(entry.record),
            ConsumerState::CatchingUp if !entry.is_paused => Role::CatchUp(entry.record, logs),
            ConsumerState::Standby => entry.lease_left().map_or(Role::IDLE, Role::Wait),
            _ => Role::IDLE,
        })
    }

    /// Returns whether the declared tables are the projection's own. Otherwise it subscribes, but takes no events.
    async fn claim_tables(&self, reader: &mut Reader<'_>, entry: &mut Entry) -> Result<bool, TurnError> {
        let Instance { db, store, status, shutdown, .. } = self.instance;
        let conflict = startup::claim_tables(self.instance, &entry.record).await?;
        if conflict != entry.record.table_conflict {
            *entry = store.registry.update(db, &|entry| entry.record.table_conflict.clone_from(&conflict)).await?;
        }
        if conflict.is_some() {
            if !status.current().source_connected {
                reader.prepare(self.describe(&entry.record), false).await;
                shutdown.run_until_cancelled(reader.connect()).await.transpose().map_err(ConsumerError::Source)?;
            }
            let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
            status.set_state(ConsumerState::Waiting, entry);
        }
        Ok(conflict.is_none())
    }

    fn must_leave_feed(&self, record: &Record) -> bool {
        record.is_on_feed() && self.findings.feed.is_none()
    }

    /// Moves the consumer if this instance reads a broker. Returns whether the instance may take events.
    async fn leave_feed(&self, reader: &mut Reader<'_>, entry: &mut Entry) -> Result<bool, TurnError> {
        if !self.must_leave_feed(&entry.record) {
            return Ok(true);
        }
        self.release(entry).await?;
        reader.prepare(self.describe(&entry.record), false).await;
        let Some(result) = self.instance.shutdown.run_until_cancelled(reader.connect()).await else { return Ok(false) };
        result.map_err(ConsumerError::Source)?;
        if let Some(state) = Box::pin(moving::leave_feed(self.instance, entry)).await? {
            self.instance.status.set_state(state, entry);
            return Ok(false);
        }
        Ok(true)
    }

    async fn stand_by(&self, reader: &mut Reader<'_>, entry: &Entry) {
        let record = &entry.record;
        // A service takes standing by as proof of a subscription, and begins its cleanup.
        if self.findings.feed.is_none() || record.input.is_subscribed() {
            self.instance.status.set_state(ConsumerState::Standby, entry);
        }
        let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
        // The active instance may be an older release that cannot do this.
        if record.stage == Stage::Live
            && record.kind.order() == Some(Order::Aggregate)
            && !progress::unsearched_types(self.instance, record).is_empty()
        {
            let search = async {
                progress::find_missed(
                    self.instance,
                    &Logs::open(self.instance, record, self.findings.feed.as_ref()).await?,
                    record,
                )
                .await
            };
            let _ = search.await.inspect_err(|error| self.report(error));
        }
    }

    /// Claims the lease of a stopped projection if this instance may attempt the event now, and releases it otherwise.
    async fn prepare_retry(&self, mut entry: Entry, stop: Stop, upkeep: &mut Upkeep) -> Result<Role, StoreError> {
        let Instance { db, store, status, .. } = self.instance;
        status.set_state(ConsumerState::Standby, &entry);
        if let Some(log) = &self.findings.feed
            && let Err(error) = upkeep.run(self.instance, log, &stop).await
        {
            self.report(&error);
        }
        let delay = stop::next_attempt(self.instance, &stop).filter(|_| !entry.is_paused).unwrap_or(Duration::MAX);
        if !delay.is_zero() || store.registry.is_reader(&entry) {
            // Without a backoff, other instances would never find the lease free.
            self.release(&entry).await?;
            return Ok(Role::Wait(delay.max(MIN_POLL_INTERVAL)));
        }
        if !self.claim(&mut entry).await? {
            return Ok(Role::IDLE);
        }
        if stop.due_in != Some(Duration::ZERO) {
            store.parked.reschedule_failed(db).await?;
        }
        Ok(Role::Retry(entry.record, stop))
    }

    /// Describes the consumer to its source.
    fn describe(&self, record: &Record) -> ConsumerInfo {
        let config = &self.instance.config;
        // If the transport has lost the subscription, starting from now again would skip events.
        let is_now = !record.input.is_subscribed() && record.start == Some(record.created_at);
        let overlap = (config.is_projection && !config.logs.is_empty()).then(|| record.created_at - OVERLAP);
        ConsumerInfo {
            inbox_id: self.findings.inbox_id.clone(),
            allows_reordering: config.order == OrderPolicy::Ordered
                && !config.joins_mid_stream(record)
                && record.added_aggregates.is_empty(),
            is_exclusive: config.is_serial(),
            expects_broker: self.findings.feed.is_none(),
            share: Some(Arc::clone(&self.instance.presence.share)),
            peers_connected: config.peers_connected.clone(),
            read_ahead: config.read_ahead(),
            start_from: if is_now { StartFrom::Now } else { StartFrom::Beginning },
            started_at: record.start.filter(|start| *start > BEGINNING).or(overlap),
            ..ConsumerInfo::new(&*self.instance.name)
        }
    }

    /// Connects the source. For a new subscription, decides where the consumer starts and whether it must catch up.
    /// Returns `None` on shutdown.
    async fn subscribe(
        &self,
        reader: &mut Reader<'_>,
        mut entry: Entry,
        kept: &mut TurnState,
    ) -> Result<Option<Entry>, TurnError> {
        let Instance { db, config, store, shutdown, .. } = self.instance;
        let is_undecided = entry.record.is_undecided();
        let mut has_older = kept.has_older_events.unwrap_or(self.findings.older_events == OlderEvents::Relevant);
        if is_undecided && kept.has_older_events.is_none() {
            for log in config.logs.iter().chain(&self.findings.feed) {
                has_older = has_older || startup::has_older_events(config, &entry.record, log).await?;
            }
            kept.has_older_events = Some(has_older);
        }
        reader.prepare(self.describe(&entry.record), is_undecided).await;
        tokio::select! {
            biased;
            result = reader.connect() => result.map_err(ConsumerError::Source)?,
            () = shutdown.cancelled() => return Ok(None),
        }
        let subscription = reader.subscription();
        let id = subscription.as_ref().map(|subscription| subscription.id);
        if let Some(subscription) = &subscription
            && (kept.joined_feed.is_none() || entry.record.input.former_subscription().is_some())
        {
            let (joined, producer_id) = Box::pin(moving::join_feed(self.instance, subscription)).await?;
            (entry, kept.joined_feed) = (joined, Some(producer_id));
        }
        let is_new =
            |record: &Record| record.stage == Stage::New || (id.is_some() && id != record.input.subscription());
        if !is_new(&entry.record) || (entry.record.start.is_none() && !is_undecided) {
            return Ok(Some(entry));
        }
        has_older |= reader.had_backlog();
        let logs = Logs::open(self.instance, &entry.record, reader.log().as_ref()).await?;
        let is_complete = subscription.is_some_and(|subscription| subscription.is_complete) && logs.ids().count() == 1;
        let decide = |Entry { record, .. }: &mut Entry| {
            if !is_new(record) || !record.is_supported() {
                return;
            }
            let is_first = record.stage == Stage::New;
            match kept.joined_feed.clone().zip(id) {
                Some((producer_id, subscription)) => record.input = Input::Feed { producer_id, subscription },
                None => record.input.switch_to_broker(None),
            }
            if record.start.is_none() && has_older {
                record.waiting = Some(WaitReason::NeedsStart);
                return;
            }
            if is_first && (id.is_some() || self.findings.older_events == OlderEvents::OfOtherAggregates) {
                record.aggregates.clone_from(&config.aggregates);
            }
            let start = *record.start.get_or_insert(BEGINNING);
            if logs.is_empty() || (is_first && is_complete && !record.is_projection()) {
                (record.stage, record.waiting) = (Stage::Live, None);
                if record.is_projection() {
                    record.unknown = Some(HAS_NO_LOG.to_owned());
                    record.join_mid_stream();
                }
            } else {
                record.begin_catch_up(logs.ids());
                record.catch_up.is_repeated = !is_first;
                record.catch_up.is_covered = is_first && (is_complete || start >= record.created_at);
            }
        };
        let entry = store.registry.update(db, &decide).await?;
        reader.prepare(self.describe(&entry.record), false).await;
        Ok(Some(entry))
    }

    /// Checks and measures the logs, and stores the result. Returns whether the catch-up can proceed.
    pub(crate) fn plan<'b>(&'b self, logs: &'b Logs, entry: &'b mut Entry) -> BoxFuture<'b, Result<bool, StoreError>> {
        Box::pin(async move {
            let registry = &self.instance.store.registry;
            let before = entry.record.clone();
            let mut planned = before.clone();
            if let Some(log) = logs.feed() {
                subscriptions::protect_log(log, &entry.name, false).await?;
            }
            logs.check(&mut planned).await?;
            if planned.waiting.is_none() {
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
            Ok(entry.record == planned && planned.waiting.is_none())
        })
    }

    async fn take_turn(&self, reader: &mut Reader<'_>, role: Role) -> Result<Next, TurnError> {
        let record = match role {
            Role::Wait(limit) => return Ok(Next::Wait(limit)),
            Role::Retry(record, stop) => {
                self.instance.begin_turn(&record, true);
                retry_parked(self.processor, stop.ordering_key).await?;
                return Ok(Next::Turn);
            }
            Role::CatchUp(record, logs) => return self.catch_up(&logs, &record).await.map(|()| Next::Turn),
            Role::Live(record) => record,
        };
        if reader.follow_server(record.server) {
            let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
            return Ok(Next::Turn);
        }
        self.instance.begin_turn(&record, reader.log().is_some());
        let stop = self.instance.shutdown.child_token();
        let log = reader.log();
        let watch = async {
            if record.is_projection() || record.input.former_subscription().is_some() {
                quiet(self.watch(&record, log.as_ref())).await;
            } else {
                pending::<()>().await;
            }
        };
        self.work_during(reader, &record, &stop, Box::pin(watch)).await?;
        if !stop.is_cancelled() || self.instance.shutdown.is_cancelled() {
            return Ok(Next::End);
        }
        // The dropped deliveries must come again before those that the source has buffered.
        let _ = timeout(UNRESPONSIVE_AFTER, reader.disconnect()).await;
        Ok(Next::Turn)
    }

    /// Reads the logs until they end or the record changes.
    pub(crate) fn catch_up<'b>(&'b self, logs: &'b Logs, record: &'b Record) -> BoxFuture<'b, Result<(), TurnError>> {
        Box::pin(async move {
            self.instance.begin_turn(record, true);
            let (source, feed) = catch_up::start(self.instance, logs, record);
            let mut reader = Reader::new(Box::new(source), self.instance.status.clone());
            let stop = self.instance.shutdown.child_token();
            Ok(self.work_during(&mut reader, record, &stop, quiet(feed)).await?.unwrap_or(Ok(()))?)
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

    /// Waits until a new generation or a return to the feed ends the turn. Keeps a projection's progress up to date.
    async fn watch(&self, turn: &Record, log: Option<&DatabaseConnection>) {
        let Instance { db, store, status, .. } = self.instance;
        let mut delays = self.poll_delays();
        let mut progress = None;
        let mut processed = status.current().processed();
        loop {
            let is_busy = mem::replace(&mut processed, status.current().processed()) != processed;
            sleep(if is_busy { delays.next().min(BUSY_INTERVAL) } else { delays.next() }).await;
            let step = async {
                let mut entry = store.registry.load(db).await?;
                if !entry.record.is_same_turn(turn) {
                    return Ok(false);
                }
                if !turn.is_projection() {
                    return Ok(true);
                }
                status.set_state(ConsumerState::Running, &entry);
                let progress = match &mut progress {
                    Some(progress) => progress,
                    unopened => {
                        unopened.insert(Progress::new(self.instance, Logs::open(self.instance, turn, log).await?, turn))
                    }
                };
                progress.update(&mut entry).await?;
                status.set_state(ConsumerState::Running, &entry);
                Ok(true)
            };
            match Box::pin(step).await {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => self.report(&error),
            }
        }
    }
}
