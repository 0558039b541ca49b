//! A single cleanup pass: scans, archives and deletes expired rows in batches while renewing the lease.

use std::{pin::pin, time::Duration};

use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{archive::SharedSink, config::CleanupConfig, error::CleanupError, status::CleanupReport};
use crate::{
    db::{PoolQuota, StoreError},
    fault::{FaultPoint, reach},
    store::{
        cleanup::{
            archive::{self, ArchivedEvent},
            inbox,
            lease::CleanupLease,
            log,
            scan::Cursor,
        },
        migrations::Schema,
        outbox::debezium,
    },
    telemetry::quiet,
};

/// Three times Kafka Connect's default `offset.flush.interval.ms`.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_mins(3);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The table to clean.
#[derive(Debug)]
pub(super) enum Target {
    Log { sink: Option<SharedSink> },
    Inbox,
}

/// The totals of a pass so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress {
    pub(super) report: CleanupReport,
    /// Describes the last event that could not be decoded for archiving.
    pub(super) decode_error: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Completed,
    Cancelled,
}

/// Deletes the expired rows of `target`, calling `on_progress` after each batch. Does not release the lease.
///
/// `shutdown` interrupts pauses and the archive sink but never a statement. Dropping the future loses no data.
pub(super) async fn run(
    lease: &CleanupLease<'_>,
    target: &Target,
    retention_ms: i64,
    config: CleanupConfig,
    shutdown: &CancellationToken,
    mut on_progress: impl FnMut(&Progress) + Send,
) -> Result<Outcome, CleanupError> {
    let mut progress = Progress::default();
    let mut cursor = Cursor::default();
    let mut renewed_at = Instant::now();
    let horizon = match target {
        Target::Log { .. } => {
            quiet(Schema::Outbox.check(lease.db())).await?;
            // If the queue's rows were hidden, every event would appear to be published.
            quiet(Schema::Outbox.check_settings(lease.db())).await?;
            await_connector(lease, shutdown).await?
        }
        Target::Inbox => None,
    };
    let quota = matches!(target, Target::Inbox).then(|| PoolQuota::of(lease.db()));
    while !shutdown.is_cancelled() {
        let connection = match &quota {
            Some(quota) => tokio::select! {
                permit = quota.acquire() => Some(permit),
                () = shutdown.cancelled() => break,
            },
            None => None,
        };
        if renewed_at.elapsed() >= lease.renewal_interval() {
            renew(lease).await?;
            renewed_at = Instant::now();
        }
        let started_at = Instant::now();
        let batch = match target {
            Target::Log { .. } => {
                quiet(log::scan(lease, retention_ms, horizon, &cursor, config.delete_batch_size)).await?
            }
            Target::Inbox => quiet(inbox::scan(lease, retention_ms, &cursor, config.delete_batch_size)).await?,
        };
        let mut ids = batch.deletable;
        if let Target::Log { sink: Some(sink) } = target
            && !ids.is_empty()
        {
            let (events, decode_error) = quiet(archive::load(lease.db(), &ids, false)).await?;
            progress.decode_error = decode_error.or(progress.decode_error);
            ids = events.iter().map(|event| event.event_id).collect();
            if !events.is_empty() {
                if archive_batch(lease, sink, &events, shutdown).await? == Outcome::Cancelled {
                    break;
                }
                renew(lease).await?;
                renewed_at = Instant::now();
            }
        }
        let deleted = if ids.is_empty() {
            0
        } else {
            reach(FaultPoint::DuringCleanup).await.map_err(StoreError::from)?;
            match target {
                Target::Log { .. } => quiet(log::delete(lease, retention_ms, &ids)).await?,
                Target::Inbox => quiet(inbox::delete(lease, retention_ms, &ids)).await?,
            }
        };
        drop(connection);
        progress.report.deleted += deleted;
        progress.report.kept += batch.scanned.saturating_sub(deleted);
        on_progress(&progress);

        let Some(next) = batch.next else { return Ok(Outcome::Completed) };
        cursor = next;
        let pause = config.pause_after(started_at.elapsed()).min(lease.renewal_interval());
        let _ = timeout(pause, shutdown.cancelled()).await;
    }
    Ok(Outcome::Cancelled)
}

/// Waits until Debezium has confirmed the transactions that have finished so far, and returns the first ID after them.
/// Returns `None` if relays publish the outbox, or on shutdown.
///
/// A new slot starts at the end of the log, although its snapshot has not been published. A position therefore only
/// counts if one replication connection advanced to it. Kafka Connect confirms records in order, so that also confirms
/// the snapshot.
async fn await_connector(lease: &CleanupLease<'_>, shutdown: &CancellationToken) -> Result<Option<i64>, CleanupError> {
    let (deadline, mut start) = (Instant::now() + CONFIRMATION_TIMEOUT, None);
    while let Some(state) = quiet(debezium::connector_state(lease.db())).await? {
        let (sender, position, horizon) = *start.get_or_insert((state.sender, state.position, state.horizon));
        let problem = if !state.has_publication {
            "has an altered or missing publication; stop the connector and run `outbox debezium enable` again"
        } else if !state.has_slot {
            "is missing or lost; start the connector so that it takes a new snapshot"
        } else if state.sender.is_none() || state.sender != sender || state.confirmed.is_none() {
            "is not streaming; the connector is stopped, restarting or taking a snapshot"
        } else if state.confirmed > Some(position) {
            return Ok(Some(horizon));
        } else if Instant::now() > deadline {
            "has not confirmed recent commits; check the connector's lag and its heartbeat settings"
        } else {
            let delay = CONFIRMATION_POLL_INTERVAL.min(lease.renewal_interval());
            if timeout(delay, shutdown.cancelled()).await.is_ok() {
                break;
            }
            renew(lease).await?;
            continue;
        };
        return Err(CleanupError::Paused { slot: state.slot, problem });
    }
    Ok(None)
}

/// Passes `events` to the sink and keeps the lease alive until the sink returns.
async fn archive_batch(
    lease: &CleanupLease<'_>,
    sink: &SharedSink,
    events: &[ArchivedEvent],
    shutdown: &CancellationToken,
) -> Result<Outcome, CleanupError> {
    let mut archiving = pin!(shutdown.run_until_cancelled(sink.archive(events)));
    loop {
        match timeout(lease.renewal_interval(), &mut archiving).await {
            Ok(Some(result)) => return result.map(|()| Outcome::Completed).map_err(CleanupError::Archive),
            Ok(None) => return Ok(Outcome::Cancelled),
            Err(_) => {}
        }
        renew(lease).await?;
    }
}

async fn renew(lease: &CleanupLease<'_>) -> Result<(), CleanupError> {
    if quiet(lease.renew()).await? { Ok(()) } else { Err(CleanupError::LeaseLost) }
}
