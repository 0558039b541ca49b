//! Rebuilds a projection in place: one transaction resets it, and an ordinary catch-up follows.
//!
//! The caller of a rebuild takes the lease with the reset, since a running instance may have the faulty handler.

use futures_util::future::BoxFuture;
use sea_orm::{ConnectionTrait as _, DbBackend};

use super::{
    error::{ConsumerError, HandlerError, into_boxed},
    instance::Instance,
    lifecycle::{Lifecycle, TurnError},
    logs::Logs,
    processor::Processor,
    retry::outage_backoff,
    startup,
    types::Halt,
};
pub use crate::store::inbox::erasure::Omission;
use crate::{
    db::{PROBE, StoreError, Tx, is_outage, read_committed},
    event::{BoxError, UNREADABLE_EVENT},
    fault::{Mutation, is_mutated},
    store::{
        inbox::{
            instances::ConsumerState,
            parse_key,
            record::{Record, Stage},
            registry::{self, Entry},
        },
        outbox::subscriptions,
        stats::coverage,
    },
};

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
    #[error("cannot rebuild without a log; pass the database of each outbox to `log`")]
    NoLog,
    /// The projection has handled this event type, but now has no handler for it. Nothing was changed.
    #[error("cannot rebuild without a handler for `{0}`; add one, or call `drop_event_type`")]
    MissingHandler(String),
    /// The logs lack events that the projection needs or has received. Nothing was changed.
    #[error("cannot rebuild: {0}")]
    IncompleteHistory(String),
    /// `reset` failed. Nothing was changed.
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

pub(super) async fn run<R>(processor: Processor, reset: R) -> Result<Vec<Omission>, RebuildError>
where
    R: for<'t> AsyncFnOnce(&'t Tx) -> Result<(), HandlerError>,
{
    let processor = std::sync::Arc::new(processor);
    let instance = processor.instance();
    let logs = check(instance).await?;
    let tx = begin_reset(instance).await?;
    let interrupted = tx.discard_on_interrupt();
    let result = tx.locks().enclose(reset(&tx)).await;
    interrupted.disarm();
    // The callback may have ignored a failed statement, or exceeded the server's idle timeout.
    let result = result.and(tx.execute_unprepared(PROBE).await.map_err(HandlerError::from));
    if let Err(error) = result.map_err(into_boxed).and(tx.check_committable().await.map_err(BoxError::from)) {
        tx.abort().await;
        return Err(RebuildError::Reset(error));
    }
    commit_reset(instance, &logs, tx).await?;
    let lifecycle = Lifecycle::new(&processor);
    lifecycle.with_lease(catch_up(instance, &lifecycle, &logs)).await?;
    let omitted = Box::pin(instance.store.erasures.omissions(&instance.db)).await;
    omitted.map_err(|error| RebuildError::Interrupted(error.into()))
}

fn check(instance: &Instance) -> BoxFuture<'_, Result<Logs, RebuildError>> {
    Box::pin(async move {
        let Instance { name, db, config, .. } = instance;
        if let Err(Halt::Fatal(error)) = startup::check(instance).await {
            return Err(error.into());
        }
        let is_projection =
            |entry: &Entry| entry.name == **name && entry.record.is_projection && entry.record.subscription.is_some();
        let found = registry::find(db, name).await?.filter(is_projection);
        let mut entry = found.ok_or_else(|| RebuildError::NotFound(name.to_string()))?;
        if entry.is_paused {
            return Err(RebuildError::Paused);
        }
        if let Some(name) = entry.record.event_types.keys().find(|name| !config.knows_event_type(name)) {
            return Err(RebuildError::MissingHandler(name.clone()));
        }
        let has_bus = matches!(subscriptions::find(db, name).await, Ok(Some(_)));
        let logs = Logs::open(&config.logs, has_bus.then_some(db)).await?;
        if logs.is_empty() {
            return Err(RebuildError::NoLog);
        }
        restart(instance, &logs, &mut entry);
        logs.check(&mut entry.record).await?;
        if let Some(problem) = entry.record.waiting {
            return Err(RebuildError::IncompleteHistory(problem));
        }
        if !config.accept_partial_history {
            check_positions(instance, &logs, !entry.record.joins_mid_stream).await?;
        }
        Ok(logs)
    })
}

/// Fails unless each sequence has reached its position in a log. With `counts`, its events must be there too.
async fn check_positions(instance: &Instance, logs: &Logs, counts: bool) -> Result<(), RebuildError> {
    let mut after = String::new();
    loop {
        let page = instance.store.positions.list(&instance.db, &after).await?;
        let Some((first, _)) = page.first() else { return Ok(()) };
        let key = parse_key("consumer_positions", first)?;
        let (prefix, mut events) = (format!("{}/{}/", key.producer_id, key.name), Vec::new());
        for (text, position) in &page {
            let Some(id) = text.strip_prefix(&prefix) else { break };
            events.push((id.to_owned(), *position));
            after.clone_from(text);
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
            return Err(RebuildError::IncompleteHistory(format!(
                "the projection has received events of `{prefix}{id}` that are in none of its logs; add their log, or \
                 set `accept_partial_history` to continue without them"
            )));
        }
    }
}

/// Makes the record that of a new projection with the same subscription.
fn restart(instance: &Instance, logs: &Logs, entry: &mut Entry) {
    let old = std::mem::take(&mut entry.record);
    entry.record = Record {
        event_types: instance.config.event_types.iter().map(|name| ((*name).to_owned(), entry.now)).collect(),
        accepts_partial_history: instance.config.accept_partial_history,
        joins_mid_stream: false,
        unknown: None,
        verification: None,
        ..old
    };
    entry.record.add_aggregates(instance.config.aggregates.as_ref(), entry.now);
    entry.record.merge_aggregates();
    entry.record.added_types.clear();
    entry.record.needs_rebuild.clear();
    entry.record.policy.joined_at = None;
    if instance.config.accept_partial_history {
        entry.record.join_mid_stream();
    }
    entry.record.begin_catch_up(logs.ids());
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

fn commit_reset<'a>(instance: &'a Instance, logs: &'a Logs, tx: Tx) -> BoxFuture<'a, Result<(), StoreError>> {
    Box::pin(async move {
        let mut entry = instance.store.registry.lock(&tx).await?;
        restart(instance, logs, &mut entry);
        // A running instance may still have the faulty handler that the rebuild is meant to correct.
        instance.store.registry.take_over(&tx, &mut entry, instance.config.lease).await?;
        Ok(tx.finish().await?)
    })
}

fn catch_up<'a>(
    instance: &'a Instance,
    lifecycle: &'a Lifecycle<'a>,
    logs: &'a Logs,
) -> BoxFuture<'a, Result<(), RebuildError>> {
    let turns = move || async move {
        loop {
            let mut entry = instance.store.registry.load(&instance.db).await?;
            if entry.record.stage != Stage::Reading {
                return Ok::<_, TurnError>(None);
            } else if !instance.store.registry.is_reader(&entry) || !lifecycle.claim(&mut entry).await? {
                return Ok(Some("another instance or rebuild has taken over".to_owned()));
            } else if lifecycle.plan(logs, &mut entry).await? {
                instance.status.set_state(ConsumerState::CatchingUp, &entry);
                lifecycle.catch_up(logs, &entry.record).await?;
            } else if entry.record.waiting.is_some() {
                return Ok(entry.record.waiting);
            }
        }
    };
    Box::pin(async move {
        let mut delays = outage_backoff();
        loop {
            match turns().await {
                Ok(None) => return Ok(()),
                Ok(Some(problem)) => return Err(RebuildError::Interrupted(problem.into())),
                Err(TurnError::Store(error)) if !error.is_closed() && error.database_error().is_some_and(is_outage) => {
                    lifecycle.report(&error);
                }
                Err(error) => return Err(RebuildError::Interrupted(error.into())),
            }
            tokio::time::sleep(delays.next()).await;
        }
    })
}
