//! The transaction of a batch, and the recovery from its failure.
//!
//! One transaction for many events costs less than one for each, but one bad event fails all of them. A failed batch is
//! therefore rolled back without counting an attempt, and the caller processes its events individually. If the batch
//! itself may have caused the failure, its connection is closed and later batches may be limited.
//!
//! After a catch-up, the feed repeats its backlog, so whole batches consist of events that were already applied. A
//! batch in which no event is next therefore looks for duplicates.

use std::{pin::pin, sync::Arc};

use sea_orm::ConnectionTrait as _;
use tokio::time::{Instant, sleep_until};

use super::{
    batch_attempt::{BatchAttempt, BatchError},
    eligibility,
    inbox::InboxTx,
    processor::Processor,
};
use crate::{
    consumer::{
        base::types::{Abort, AttemptError, Interest, Outcome},
        instance::shared::Instance,
    },
    db::{ConnectionPermit, PROBE, Session, StoreError, Tx, default_options, is_outage},
    event::Envelope,
    telemetry::chain,
};

/// Applies a prefix of each group in one transaction and returns the outcomes per group. Returns no groups if the
/// transaction failed. The caller must process all remaining events individually.
///
/// Each group holds the events of one aggregate, or all events of a serial projection.
pub(crate) async fn process_batch(
    processor: &Processor,
    groups: Vec<Vec<Arc<Envelope>>>,
) -> Result<Vec<Vec<Outcome>>, Abort> {
    let instance = processor.instance();
    let failed = |is_connection_lost: bool| match groups.iter().flatten().next() {
        Some(first) if is_connection_lost => instance.return_to_cursor(first).map(|()| Vec::new()),
        _ => Ok(Vec::new()),
    };
    for events in &groups {
        let Ok(()) = store_unlogged_types(instance, events).await else { return Ok(Vec::new()) };
    }
    // Events without a handler can share a transaction in any consumer.
    let is_default = instance.config.batches_by_default()
        && groups.iter().flatten().any(|event| processor.interest(event) != Interest::Unhandled);
    if is_default {
        match eligibility::check(instance).await {
            Ok(true) => {}
            Ok(false) => return Ok(Vec::new()),
            Err(error) => return failed(error.is_connection_lost()),
        }
    }
    let (connection, tx) = match begin_bulk(instance).await {
        Ok(Some(begun)) => begun,
        Ok(None) => return Ok(Vec::new()),
        Err(error) => return failed(error.is_connection_lost()),
    };
    let began_at = Instant::now();
    let error = match BatchAttempt::new(processor).apply_batch(&tx, &groups, is_default).await {
        #[cfg(feature = "testing")]
        Ok(outcomes) if outcomes.iter().any(|group| instance.probe.veto(group).is_some()) => BatchError::Failed,
        Ok(outcomes) => {
            let committed = tx.finish().await;
            if is_default && let Some(pause) = instance.default_batches().pause_after(began_at.elapsed()) {
                instance.quota.pause_batches(Instant::now() + pause);
            }
            return match committed {
                Ok(()) => Ok(outcomes),
                Err(error) => failed(StoreError::from(error).is_connection_lost()),
            };
        }
        Err(error) => error,
    };
    if tx.saw_unshareable_statement() {
        // The refusal may have kept a handler from releasing a session lock.
        tx.discard_connection();
        tx.abort().await;
        drop(connection);
        let reported = eligibility::disable(instance).await;
        return failed(reported.is_err_and(|error| error.is_connection_lost()));
    }
    let is_timeout = matches!(error, BatchError::TimedOut(_));
    let is_connection_lost = !is_timeout
        && instance.config.keeps_feed_order()
        && tx.execute_unprepared(PROBE).await.is_err_and(|error| is_outage(&error));
    if is_timeout || tx.saw_transient_failure() || tx.saw_failed_statement() {
        // The batch itself may have made a statement fail, which skips a handler's cleanup like a cancellation.
        tx.discard_connection();
        let consumer = &*instance.name;
        let size = groups.iter().map(Vec::len).sum::<usize>();
        if is_default {
            tracing::debug!(consumer, size, "statement in a batch failed; processing its events separately");
        } else {
            tracing::warn!(consumer, size, is_timeout, "batch timed out or a statement in it failed; limiting batches");
            processor.batch_size().limit(if is_timeout { size / 4 } else { 1 }, Instant::now());
        }
    }
    match error {
        BatchError::TimedOut(Some(session)) => terminate(instance, tx, session).await,
        BatchError::NotNext(candidates) if !is_connection_lost => {
            tx.abort().await;
            drop(connection);
            return drop_duplicates(instance, &candidates)
                .await
                .or_else(|error| failed(matches!(error, AttemptError::Store(error) if error.is_connection_lost())));
        }
        _ => tx.abort().await,
    }
    failed(is_connection_lost)
}

/// Returns an outcome for the leading duplicates of each group, or no groups on shutdown.
///
/// A catch-up does not move the subscription, so the feed then delivers its whole backlog again.
async fn drop_duplicates(
    instance: &Instance,
    groups: &[Vec<Arc<Envelope>>],
) -> Result<Vec<Vec<Outcome>>, AttemptError> {
    let Some((_connection, tx)) = begin_bulk(instance).await? else { return Ok(Vec::new()) };
    let counts = InboxTx::new(instance, &tx).count_duplicates(groups).await;
    tx.abort().await;
    let outcomes = |count| std::iter::repeat_with(|| Outcome::DUPLICATE).take(count).collect();
    Ok(counts?.into_iter().map(outcomes).collect())
}

pub(super) async fn store_unlogged_types(instance: &Instance, events: &[Arc<Envelope>]) -> Result<(), StoreError> {
    for event in events {
        if instance.lacks_unlogged_type(event) {
            instance.store_unlogged_type(event).await?;
        }
    }
    Ok(())
}

/// Begins a transaction for several events. Returns `None` on shutdown.
pub(super) async fn begin_bulk(instance: &Instance) -> Result<Option<(ConnectionPermit<'_>, Tx)>, StoreError> {
    let Instance { db, quota, shutdown, .. } = instance;
    let connection = tokio::select! {
        biased;
        permit = quota.acquire() => permit,
        () = shutdown.cancelled() => return Ok(None),
    };
    // A pause begins at the end of the batch that held the permit, so it must be read after the wait.
    if let Some(until) = quota.batches_paused_until() {
        sleep_until(until).await;
    }
    Ok(Some((connection, Tx::open_without_calls(db, default_options(db)).await?)))
}

/// Rolls back a batch without waiting for its running statement, unless its session cannot be terminated.
async fn terminate(instance: &Instance, tx: Tx, session: Session) {
    let mut rollback = pin!(tx.abort());
    let result = tokio::select! {
        () = &mut rollback => return,
        result = session.terminate(&instance.db) => result,
    };
    if let Err(error) = result {
        let consumer = &*instance.name;
        let error = chain(&error);
        tracing::debug!(consumer, error, "failed to terminate the session of a batch; waiting for its statement");
    }
    rollback.await;
}
