//! A single cleanup pass: scans and deletes expired rows in batches while renewing the lease.

use std::time::Duration;

use sea_orm::DatabaseConnection;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{config::CleanupConfig, error::CleanupError, status::CleanupReport};
use crate::{
    db::{PoolQuota, StoreError},
    fault::{FaultPoint, reach},
    store::{
        cleanup::{inbox, lease::CleanupLease, log, projections, scan::AgeCursor},
        migrations::{Schema, check_revision},
        outbox::debezium,
    },
    telemetry::without_logging,
};

/// Three times Kafka Connect's default `offset.flush.interval.ms`.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_mins(3);
const CONFIRMATION_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Deletes the expired rows of the lease's task, calling `on_progress` after each batch. Does not release the lease.
///
/// Returns whether the pass completed. `shutdown` interrupts pauses but never a statement. Dropping the future loses
/// no data.
pub(super) async fn run(
    lease: &CleanupLease<'_>,
    retention_ms: i64,
    config: CleanupConfig,
    shutdown: &CancellationToken,
    mut on_progress: impl FnMut(CleanupReport) + Send,
) -> Result<bool, CleanupError> {
    let mut report = CleanupReport::default();
    let mut cursor = AgeCursor::default();
    let mut renewed_at = Instant::now();
    let is_log = lease.task.is_log();
    let mut horizon = None;
    if is_log {
        without_logging(check_revision(lease.db(), Schema::Outbox)).await?;
        // If the queue's rows were hidden, every event would appear to be published.
        without_logging(Schema::Outbox.check_settings(lease.db())).await?;
        horizon = await_connector(lease, shutdown).await?;
    }
    let quota = (!is_log).then(|| PoolQuota::of(lease.db()));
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
        let batch = if is_log {
            // A projection can register during the pass.
            check_projections(lease.db()).await?;
            without_logging(log::scan(lease, retention_ms, horizon, &cursor, config.delete_batch_size)).await?
        } else {
            without_logging(inbox::scan(lease, retention_ms, &cursor, config.delete_batch_size)).await?
        };
        let ids = batch.deletable;
        let deleted = if ids.is_empty() {
            0
        } else {
            reach(FaultPoint::DuringCleanup).await.map_err(StoreError::from)?;
            if is_log {
                without_logging(log::delete(lease, retention_ms, &ids)).await?
            } else {
                without_logging(inbox::delete(lease, retention_ms, &ids)).await?
            }
        };
        drop(connection);
        report.deleted += deleted;
        report.kept += batch.scanned.saturating_sub(deleted);
        on_progress(report);

        let Some(next) = batch.next else { return Ok(true) };
        cursor = next;
        let pause = config.pause_after(started_at.elapsed()).min(lease.renewal_interval());
        let _ = timeout(pause, shutdown.cancelled()).await;
    }
    Ok(false)
}

/// Waits until Debezium has confirmed the transactions that have finished so far, and returns the first ID after them.
/// Returns `None` if relays publish the outbox, or on shutdown.
///
/// A new slot starts at the end of the log, although its snapshot has not been published. A position therefore only
/// counts if one replication connection advanced to it. Kafka Connect confirms records in order, so that also confirms
/// the snapshot.
async fn await_connector(lease: &CleanupLease<'_>, shutdown: &CancellationToken) -> Result<Option<i64>, CleanupError> {
    let deadline = Instant::now() + CONFIRMATION_TIMEOUT;
    let mut start = None;
    while let Some(state) = without_logging(debezium::connector_state(lease.db())).await? {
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

/// Fails if a projection needs the log in `db` for its rebuilds.
pub(super) async fn check_projections(db: &DatabaseConnection) -> Result<(), CleanupError> {
    match without_logging(projections::keeping_log(db)).await?.into_iter().next() {
        Some(name) => Err(CleanupError::KeptForProjection(name)),
        None => Ok(()),
    }
}

async fn renew(lease: &CleanupLease<'_>) -> Result<(), CleanupError> {
    if without_logging(lease.renew()).await? { Ok(()) } else { Err(CleanupError::LeaseLost) }
}
