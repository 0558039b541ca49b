//! A single cleanup pass: scans, archives and deletes expired rows in batches while renewing the lease.

use std::pin::pin;

use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use super::{archive::SharedSink, config::CleanupConfig, error::CleanupError, status::CleanupReport};
use crate::{
    db::{PoolQuota, StoreError},
    fault::{FaultPoint, reach},
    store::cleanup::{
        archive::{self, ArchivedEvent},
        inbox,
        lease::CleanupLease,
        log,
        scan::Cursor,
    },
    telemetry::quiet,
};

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
            Target::Log { .. } => quiet(log::scan(lease, retention_ms, &cursor, config.batch)).await?,
            Target::Inbox => quiet(inbox::scan(lease, retention_ms, &cursor, config.batch)).await?,
        };
        let mut ids = batch.deletable;
        if let Target::Log { sink: Some(sink) } = target
            && !ids.is_empty()
        {
            let (events, decode_error) = quiet(archive::load(lease.db(), &ids)).await?;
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
