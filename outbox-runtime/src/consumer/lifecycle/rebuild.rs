//! Rebuilds a projection in place: one transaction resets it, and an ordinary catch-up follows.
//!
//! The caller of a rebuild takes the lease with the reset, since a running instance may have the faulty handler.

use std::{collections::BTreeSet, ops::ControlFlow, sync::Arc, time::Duration};

use futures_util::future::BoxFuture;
use sea_orm::{ConnectionTrait as _, DatabaseConnection, DbBackend};
use uuid::Uuid;

use super::{
    beginning::restart,
    turns::{Lifecycle, TurnError},
};
pub use crate::store::inbox::erasure::Omission;
use crate::{
    consumer::{
        base::{
            error::{ConsumerError, HandlerError, into_boxed},
            types::Abort,
        },
        delivery::processor::Processor,
        history::logs::Logs,
        instance::{heartbeat::Heartbeat, retry::outage_backoff, shared::Instance, startup},
        projection::halt,
        scheduling::jobs::retry_parked,
    },
    db::{PROBE, StoreError, Tx, is_outage, read_committed},
    event::{ANY_EVENT_TYPE, BoxError, UNREADABLE_EVENT},
    fault::{Mutation, is_mutated},
    store::{
        inbox::{
            halts::{self, Halt},
            instances::ConsumerState,
            parse_key,
            record::{Record, Stage},
            registry::{self, Entry},
            tables::{self, Conflict, Contents, Table},
        },
        outbox::subscriptions,
        parked::redacted_error,
        stats::coverage,
    },
    telemetry::shell_word,
};

/// The maximum number of aggregates in one round of retries.
const MAX_RETRIES: u32 = 10_000;
/// How often a paused rebuild checks whether it may continue.
const PAUSE_INTERVAL: Duration = Duration::from_secs(1);

/// The events that a [rebuild](crate::consumer::ConsumerBuilder::rebuild) did not apply as they are in the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RebuildReport {
    /// The events of erased aggregates that a handler has rejected.
    pub omitted: Vec<Omission>,
    /// The IDs of the events that an operator has skipped for this projection.
    pub skipped: Vec<Uuid>,
    /// The IDs of the events whose payload an operator has replaced for this projection.
    pub replaced: Vec<Uuid>,
}

/// An error from [rebuilding](crate::consumer::ConsumerBuilder::rebuild) a projection.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RebuildError {
    /// No projection with this name has subscribed. Nothing was changed.
    #[error("cannot rebuild `{0}`: no projection with this name has subscribed; a new one catches up when it starts")]
    NotFound(String),
    /// The projection is paused. Nothing was changed.
    #[error("cannot rebuild a paused projection; resume it first")]
    Paused,
    /// The projection has no log to read. Nothing was changed.
    #[error("cannot rebuild without a log; pass the database of each producer to `outbox`")]
    NoLog,
    /// The projection has handled this event type, but now has no handler for it. Nothing was changed.
    #[error("cannot rebuild without a handler for `{0}`; add one, or call `drop_event_type`")]
    MissingHandler(String),
    /// The logs lack events that the projection needs or has received. Nothing was changed.
    #[error("cannot rebuild: {0}")]
    IncompleteHistory(String),
    /// The projection has [unmanaged tables](crate::consumer::ConsumerBuilder::unmanaged_tables). Nothing was changed.
    #[error("cannot reset unmanaged tables; pass a function that resets them to `rebuild_with`")]
    NoReset,
    /// The projection was reset, but an event remains parked. Running instances retry it unless it is quarantined, and
    /// finish the catch-up once it has succeeded or been repaired.
    #[error(
        "the projection was reset, but its rebuild halted at event {event_id}: {problem}; fix the handler and rebuild \
         again, or repair the event so that running instances continue"
    )]
    #[non_exhaustive]
    Halted {
        /// The event's ID.
        event_id: Uuid,
        /// Its last error, which is redacted like a log message, or else why it is parked.
        problem: String,
    },
    /// The tables could not be reset. Nothing was changed.
    #[error("failed to reset the projection; nothing was changed")]
    Reset(#[source] BoxError),
    /// The projection was reset, but this call could not finish the catch-up. Running instances continue it.
    #[error("the projection was reset, but its catch-up was interrupted; running instances continue it")]
    Interrupted(#[source] BoxError),
    /// The configuration is invalid, or the inbox is unusable. Nothing was changed.
    #[error(transparent)]
    Consumer(#[from] ConsumerError),
    /// A query failed. If it was the commit of the reset, that may have succeeded. Rebuilding again is safe.
    #[error("failed to check or reset the projection")]
    Store(#[from] StoreError),
}

pub(crate) async fn run<R>(processor: Processor, reset: R) -> Result<RebuildReport, RebuildError>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError>,
{
    let processor = Arc::new(processor);
    let instance = processor.instance();
    let (entry, logs) = open(instance).await?;
    let result = async {
        let unneeded = check_history(instance, &logs, entry).await?;
        reset_with(instance, &logs, unneeded, reset).await?;
        let lifecycle = Lifecycle::new(&processor);
        let mut heartbeat = Heartbeat::of_rebuild(instance);
        let result = heartbeat.during(catch_up(&processor, &lifecycle, &logs)).await;
        heartbeat.finish(result.is_err()).await;
        result
    };
    let result = result.await;
    // If this fails, an instance ends the protection later.
    let _ = unprotect_log(instance, &logs).await;
    result
}

/// Resets the projection and takes its lease, for a test that runs the catch-up itself.
#[cfg(feature = "testing")]
pub(crate) async fn reset(instance: &Instance) -> Result<(), RebuildError> {
    if instance.config.has_unmanaged_tables {
        return Err(RebuildError::NoReset);
    }
    let (entry, logs) = open(instance).await?;
    let unneeded = check_history(instance, &logs, entry).await?;
    let tables = instance.config.tables.clone();
    Box::pin(reset_with(instance, &logs, unneeded, async move |tx: &Tx| clear_tables(tx, &tables).await)).await
}

/// The default reset.
pub(crate) fn clear_tables<'a>(tx: &'a Tx, declared: &'a [Table]) -> BoxFuture<'a, Result<(), HandlerError>> {
    Box::pin(async move {
        let Some(other) = tables::clear(tx, declared).await? else { return Ok(()) };
        Err(HandlerError::msg(format!(
            "table `{other}` has a foreign key to a declared table; drop that key, or declare `{other}` if only this \
             projection writes it"
        )))
    })
}

async fn reset_with<R>(
    instance: &Instance,
    logs: &Logs,
    unneeded: BTreeSet<String>,
    reset: R,
) -> Result<(), RebuildError>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError>,
{
    let tx = begin_reset(instance).await?;
    let interrupted = tx.discard_on_interrupt();
    let result = tx.locks().enclose(reset(&tx)).await;
    interrupted.disarm();
    // The callback may have ignored a failed statement, or exceeded the server's idle timeout.
    let mut result = result.and(tx.execute_unprepared(PROBE).await.map(drop).map_err(HandlerError::from));
    if result.is_ok() {
        result = check_tables(instance, &tx).await;
    }
    if let Err(error) = result.map_err(into_boxed).and(tx.check_committable().await.map_err(BoxError::from)) {
        tx.abort().await;
        return Err(RebuildError::Reset(error));
    }
    Ok(commit_reset(instance, logs, unneeded, tx).await?)
}

/// Fails unless the declared tables are empty and the projection's own.
fn check_tables<'a>(instance: &'a Instance, tx: &'a Tx) -> BoxFuture<'a, Result<(), HandlerError>> {
    Box::pin(async move {
        let declared = &instance.config.tables;
        if let Some(Conflict::Owned { table, owner }) = instance.store.tables.replace(tx, declared).await? {
            anyhow::bail!("table `{table}` belongs to projection `{owner}`");
        }
        for table in declared {
            anyhow::ensure!(table.contents(tx).await? != Contents::Rows, "the reset has left rows in table `{table}`");
        }
        Ok(())
    })
}

/// Lets cleanup continue, unless a catch-up is unfinished.
fn unprotect_log<'a>(instance: &'a Instance, logs: &'a Logs) -> BoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        if let Some(log) = logs.feed()
            && instance.store.registry.load(&instance.db).await?.record.stage == Stage::Live
        {
            subscriptions::unprotect_log(log, &instance.name, None).await?;
        }
        Ok(())
    })
}

/// Finds the projection and its logs.
fn open(instance: &Instance) -> BoxFuture<'_, Result<(Entry, Logs), RebuildError>> {
    Box::pin(async move {
        let Instance { name, db, config, .. } = instance;
        if let Err(Abort::Fatal(error)) = startup::check(instance).await {
            return Err(error.into());
        }
        let is_projection =
            |entry: &Entry| entry.name == **name && entry.record.is_projection() && entry.record.input.is_subscribed();
        let found = registry::find(db, name).await?;
        if let Some(reason) = found.as_ref().and_then(|entry| entry.record.upgrade_reason()) {
            return Err(ConsumerError::InvalidConfig(reason).into());
        }
        let entry = found.filter(is_projection).ok_or_else(|| RebuildError::NotFound(name.to_string()))?;
        if entry.is_paused {
            return Err(RebuildError::Paused);
        }
        if let Some(name) = entry.record.event_types.keys().find(|name| !config.knows_event_type(name)) {
            return Err(RebuildError::MissingHandler(name.clone()));
        }
        let feed = find_feed(instance, &entry.record).await?;
        let logs = Logs::open(instance, &entry.record, feed).await?;
        if logs.is_empty() {
            return Err(RebuildError::NoLog);
        }
        if let Err(Abort::Fatal(error)) = startup::check_order(instance, feed).await {
            return Err(error.into());
        }
        Ok((entry, logs))
    })
}

/// Returns the log whose feed delivers the projection's live events.
async fn find_feed<'a>(
    instance: &'a Instance,
    record: &Record,
) -> Result<Option<&'a DatabaseConnection>, RebuildError> {
    if record.input.is_broker() {
        return Ok(None);
    }
    for db in instance.config.logs.iter().chain([&instance.db]) {
        match subscriptions::find(db, &instance.name).await {
            Ok(Some(_)) => return Ok(Some(db)),
            Err(error) if error.database_error().is_some_and(is_outage) => return Err(error.into()),
            // The database may have no outbox, or grant no access to its feed.
            _ => {}
        }
    }
    if record.keeps_feed_order() { Err(RebuildError::NotFound(instance.name.to_string())) } else { Ok(None) }
}

/// Fails unless the logs have the events that the projection needs. Returns the new [`Record::unneeded`].
fn check_history<'a>(
    instance: &'a Instance,
    logs: &'a Logs,
    mut entry: Entry,
) -> BoxFuture<'a, Result<BTreeSet<String>, RebuildError>> {
    Box::pin(async move {
        if let Some(log) = logs.feed() {
            subscriptions::protect_log(log, &instance.name, true).await?;
        }
        entry.record.unneeded = find_unneeded(instance, logs, &entry).await?;
        restart(&instance.config, logs.ids(), &mut entry.record, entry.now);
        logs.check(&mut entry.record).await?;
        if let Some(problem) = entry.record.waiting {
            let quoted = shell_word(&instance.name);
            return Err(RebuildError::IncompleteHistory(format!(
                "{problem}. A rebuild deletes the current rows; to keep them, fill new tables under a new name, or \
                 waive the rebuild with `outbox verify --consumer {quoted} --accept-loss --reason TEXT`"
            )));
        }
        if !instance.config.accept_partial_history {
            check_positions(instance, logs, &entry.record).await?;
        }
        Ok(entry.record.unneeded)
    })
}

/// Returns the aggregates that have no log, and have delivered no type that this release handles.
async fn find_unneeded(instance: &Instance, logs: &Logs, entry: &Entry) -> Result<BTreeSet<String>, RebuildError> {
    let config = &instance.config;
    let record = &entry.record;
    let needs_all =
        config.has_unlisted_types || config.parks_unknown_types || config.event_types.contains(ANY_EVENT_TYPE);
    let mut unneeded = BTreeSet::new();
    for (prefix, types) in &record.unlogged_types {
        let Some((producer_id, _)) = prefix.split_once('/') else { continue };
        if logs.has_producer(producer_id, entry.now).await? {
            continue;
        }
        // The types are incomplete if the projection has had the producer's log, or has left its broker.
        let is_complete = record.input.is_broker() && !record.catch_up.logs.contains_key(producer_id);
        if is_complete && !needs_all && !types.iter().any(|name| config.event_types.contains(name.as_str())) {
            unneeded.insert(prefix.clone());
        } else if record.unneeded.contains(prefix) && !config.accept_partial_history {
            // An earlier rebuild has deleted the positions that would show this.
            return Err(missing_log(prefix));
        }
    }
    Ok(unneeded)
}

fn missing_log(key: &str) -> RebuildError {
    RebuildError::IncompleteHistory(format!(
        "the projection has received events of `{key}` that are in none of its logs; add their log, or set \
         `accept_partial_history` to permanently delete the data that came from them"
    ))
}

/// Fails unless each needed sequence has reached its position in a log. Its events must be there too, unless the
/// projection joins mid-stream.
async fn check_positions(instance: &Instance, logs: &Logs, record: &Record) -> Result<(), RebuildError> {
    let counts = !record.joins_mid_stream;
    let mut after = String::new();
    loop {
        let page = instance.store.positions.list(&instance.db, &after).await?;
        let Some((first, _)) = page.first() else { return Ok(()) };
        let key = parse_key("consumer_positions", first)?;
        let prefix = format!("{}/{}/", key.producer_id, key.name);
        let mut events = Vec::new();
        for (text, position) in &page {
            let Some(id) = text.strip_prefix(&prefix) else { break };
            events.push((id.to_owned(), *position));
            after.clone_from(text);
        }
        if record.is_unneeded(key) {
            continue;
        }
        let mut found = vec![0; events.len()];
        for db in logs.by_id().values() {
            let traces = coverage::traces(db, key.name, &events, counts).await?;
            for (found, trace) in found.iter_mut().zip(traces) {
                if trace.producer_id == key.producer_id {
                    *found = if counts { *found + trace.count } else { trace.last_sequence.max(*found) };
                }
            }
        }
        // Unreadable messages never reach a handler.
        if key.name != UNREADABLE_EVENT
            && let Some(((id, _), _)) = events.iter().zip(found).find(|((_, position), found)| found < position)
        {
            return Err(missing_log(&format!("{prefix}{id}")));
        }
    }
}

fn begin_reset(instance: &Instance) -> BoxFuture<'_, Result<Tx, StoreError>> {
    Box::pin(async move {
        let Instance { db, store, .. } = instance;
        let tx = Tx::open_without_calls(db, read_committed(db)).await?;
        tx.refuse_appends();
        store.registry.exclude(&tx).await?;
        if !is_mutated(Mutation::ResetKeepsProgress) {
            store.registry.clear_progress(&tx).await?;
            store.erasures.undo_omissions(&tx).await?;
        }
        if db.get_database_backend() == DbBackend::Postgres {
            // A policy could hide rows from the callback, and events would be added to them. This makes it fail.
            tx.execute_unprepared("SET LOCAL row_security = off").await?;
        }
        Ok(tx)
    })
}

fn commit_reset<'a>(
    instance: &'a Instance,
    logs: &'a Logs,
    unneeded: BTreeSet<String>,
    tx: Tx,
) -> BoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        let mut entry = instance.store.registry.lock(&tx).await?;
        if !entry.record.is_supported() {
            tx.abort().await;
            let problem = "a newer release has changed the projection during its reset".to_owned();
            return Err(StoreError::Setting { problem, remedy: "rebuild it with that release" });
        }
        restart(&instance.config, logs.ids(), &mut entry.record, entry.now);
        entry.record.unneeded = unneeded;
        instance.store.registry.clear_applied_until(&tx).await?;
        // A running instance may still have the faulty handler that the rebuild is meant to correct.
        instance.store.registry.take_over(&tx, &mut entry, ConsumerState::Rebuilding, instance.config.lease).await?;
        Ok(tx.finish().await?)
    })
}

fn catch_up<'a>(
    processor: &'a Arc<Processor>,
    lifecycle: &'a Lifecycle<'a>,
    logs: &'a Logs,
) -> BoxFuture<'a, Result<RebuildReport, RebuildError>> {
    Box::pin(async move {
        let mut delays = outage_backoff();
        loop {
            match take_turn(processor, lifecycle, logs).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(result)) => return result,
                Err(TurnError::Store(error)) if !error.is_closed() && error.database_error().is_some_and(is_outage) => {
                    lifecycle.report(&error);
                    tokio::time::sleep(delays.next()).await;
                }
                Err(error) => return Err(RebuildError::Interrupted(error.into())),
            }
        }
    })
}

async fn take_turn(
    processor: &Arc<Processor>,
    lifecycle: &Lifecycle<'_>,
    logs: &Logs,
) -> Result<ControlFlow<Result<RebuildReport, RebuildError>>, TurnError> {
    let instance @ Instance { name, db, config, store, status, .. } = processor.instance();
    let interrupted = |problem: &str| Ok(ControlFlow::Break(Err(RebuildError::Interrupted(problem.into()))));
    let mut entry = store.registry.load(db).await?;
    let is_read = entry.record.stage != Stage::Reading;
    let is_reader = store.registry.is_reader(&entry);
    status.set_paused(entry.is_paused);
    if let Some(reason) = entry.record.upgrade_reason() {
        return interrupted(&reason);
    }
    if !is_read && !is_reader {
        return interrupted("another instance or rebuild has taken over");
    }
    if (is_read || config.keeps_feed_order())
        && let Some(halt) = halts::first_failure(db, name).await?
    {
        if is_reader && retry_failed(processor, logs, &entry.record, &halt).await? {
            return Ok(ControlFlow::Continue(()));
        }
        // A concurrent instance may have applied the event.
        let Some(halt) = halts::first_failure(db, name).await? else { return Ok(ControlFlow::Continue(())) };
        return Ok(ControlFlow::Break(Err(halted(instance, &halt).await?)));
    }
    // Events that were parked behind a failed one may remain due.
    if is_read && is_reader && retry_due(processor, &entry.record).await? {
        return Ok(ControlFlow::Continue(()));
    }
    if is_read {
        let result = match halts::first_gap(db, name).await? {
            Some(gap) => Err(halted(instance, &gap).await?),
            None => Ok(report(instance, &entry.record).await?),
        };
        return Ok(ControlFlow::Break(result));
    }
    if entry.is_paused {
        tokio::time::sleep(PAUSE_INTERVAL).await;
    } else if lifecycle.plan(logs, &mut entry).await? {
        status.set_state(ConsumerState::CatchingUp, &entry);
        lifecycle.catch_up(logs, &entry.record).await?;
    } else if let Some(problem) = &entry.record.waiting {
        return interrupted(&problem.to_string());
    }
    Ok(ControlFlow::Continue(()))
}

/// Attempts the failed events again without a delay. Returns whether any of them was resolved.
async fn retry_failed(
    processor: &Arc<Processor>,
    logs: &Logs,
    record: &Record,
    first: &Halt,
) -> Result<bool, TurnError> {
    let instance @ Instance { db, store, .. } = processor.instance();
    for log in logs.by_id().values() {
        halt::apply_erasures(instance, log, first).await?;
    }
    store.parked.reschedule_failed(db).await?;
    retry_due(processor, record).await
}

async fn retry_due(processor: &Arc<Processor>, record: &Record) -> Result<bool, TurnError> {
    let instance @ Instance { db, store, .. } = processor.instance();
    instance.begin_turn(record, true);
    let mut has_progressed = false;
    for key in store.parked.due_aggregates(db, MAX_RETRIES).await? {
        has_progressed |= retry_parked(processor, key).await?;
    }
    Ok(has_progressed)
}

async fn halted(instance: &Instance, halt: &Halt) -> Result<RebuildError, StoreError> {
    let problem = match &halt.last_error {
        Some(error) => redacted_error(halt.event_type.as_deref(), error),
        None => format!("it is parked as `{}`", halt.reason.as_str()),
    };
    let problem = match instance.store.erasures.omissions(&instance.db).await?.last() {
        Some(Omission { event_id, .. }) => format!(
            "{problem} (the handler also rejected the erased event {event_id}, which only another rebuild retries)"
        ),
        None => problem,
    };
    Ok(RebuildError::Halted { event_id: halt.event_id, problem })
}

async fn report(instance: &Instance, record: &Record) -> Result<RebuildReport, StoreError> {
    let Instance { db, store, .. } = instance;
    let mut report = RebuildReport { omitted: store.erasures.omissions(db).await?, ..RebuildReport::default() };
    for (event_id, repair) in store.repeats.list(db, record.repairs_since()).await? {
        if repair.is_skip { report.skipped.push(event_id) } else { report.replaced.push(event_id) }
    }
    Ok(report)
}
