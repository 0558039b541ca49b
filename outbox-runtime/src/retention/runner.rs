//! Claims the cleanup lease and runs passes, either periodically or on demand.

use std::{error::Error, sync::Arc, time::Duration};

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{
    config::CleanupConfig,
    error::CleanupError,
    inherited, pass,
    policy::{Retention, is_forever},
    status::{CleanupReport, CleanupStatus, StatusReporter},
};
use crate::{
    db::{ServicePool, StoreError},
    store::{
        cleanup::{
            inbox,
            lease::{CleanupLease, CleanupTask, TaskState},
            log,
        },
        stats::subscriptions,
    },
    telemetry::{chain, metrics, without_logging},
};

/// Keeps cleanup from competing with a relay's first queries.
const RELAY_STARTUP_DELAY: Duration = Duration::from_secs(1);

/// Lets the processes of a deployment advertise their retentions before an inbox inherits the longest.
const INHERITANCE_DELAY: Duration = Duration::from_mins(1);

/// Cleans the event log or the inbox of one consumer.
#[derive(Debug)]
pub(crate) struct CleanupRunner {
    task: CleanupTask,
    retention_ms: i64,
    /// Whether each periodic pass uses the log's current retention instead of `retention_ms`.
    inherits: bool,
    /// The service's inbox retention, which is inherited instead of the log's.
    of_service: Option<Duration>,
    config: CleanupConfig,
    /// The value of the `database` label on the metrics for periodic cleanup of the event log.
    pub(super) database: Arc<str>,
}

impl CleanupRunner {
    pub(crate) fn new(task: CleanupTask, retention_ms: i64, config: CleanupConfig) -> Self {
        Self { task, retention_ms, inherits: false, of_service: None, config, database: Arc::default() }
    }

    /// Returns a runner for an inbox that has no retention of its own.
    pub(crate) fn inheriting(task: CleanupTask, of_service: Option<Duration>, config: CleanupConfig) -> Self {
        Self { inherits: true, of_service, ..Self::new(task, Retention::Forever.retention_ms(), config) }
    }

    /// Reads the task's state, and fails if a manual pass may delete nothing.
    async fn load_permitted(&self) -> Result<TaskState, CleanupError> {
        let state = self.task.load_or_create().await?;
        if is_forever(state.longest_retention_ms) {
            return Err(CleanupError::RetainedForever);
        }
        pass::check_projections(self.task.db()).await?;
        Ok(state)
    }

    /// Returns the longest retention of this runner and all live services and relays.
    pub(crate) async fn effective_retention_ms(&self) -> Result<i64, CleanupError> {
        let state = self.load_permitted().await?;
        Ok(self.retention_ms.max(state.longest_retention_ms))
    }

    /// Runs one pass, even if none is due. The time remaining until the next periodic pass is preserved.
    pub(crate) async fn run_once(
        &self,
        on_progress: impl Fn(CleanupReport) + Send + Sync,
    ) -> Result<CleanupReport, CleanupError> {
        let state = self.load_permitted().await?;
        if !state.lease_remaining.is_zero() {
            return Err(CleanupError::Busy);
        }
        let lease = self.task.claim(&state).await?.ok_or(CleanupError::Busy)?;
        let mut total = CleanupReport::default();
        let on_batch = |report| {
            total = report;
            on_progress(report);
        };
        let shutdown = CancellationToken::new();
        let result = pass::run(&lease, self.retention_ms, self.config, &shutdown, on_batch).await;
        if !matches!(result, Err(CleanupError::LeaseLost)) {
            lease.release(state.due_in).await?;
        }
        result.map(|_| total)
    }

    /// Runs passes as they become due, until `shutdown` is cancelled or the pool is closed.
    ///
    /// Failures are logged and retried after the configured interval.
    pub(crate) async fn run(self, shutdown: CancellationToken, on_status: impl FnMut(&CleanupStatus) + Send + 'static) {
        let mut reporter = StatusReporter::new(on_status);
        let startup_delay = if self.inherits { INHERITANCE_DELAY } else { RELAY_STARTUP_DELAY };
        if (self.task.is_log() || self.inherits)
            && timeout(startup_delay.min(self.config.interval), shutdown.cancelled()).await.is_ok()
        {
            return;
        }
        let pool = ServicePool::of(self.task.db());
        let reader = self.task.on(pool.idle());
        let mut is_first = true;
        loop {
            let delay = match self.run_if_due(&reader, &mut is_first, &shutdown, &mut reporter).await {
                Ok(delay) => delay,
                Err(error) => {
                    self.report_failure(&mut reporter, "failed to clean up the event log", &error);
                    if error.is_closed() {
                        return;
                    }
                    self.config.interval
                }
            };
            if timeout(delay, shutdown.cancelled()).await.is_ok() {
                return;
            }
        }
    }

    /// Runs a pass if one is due, a row has expired and the lease is free. Returns the delay until the next poll.
    ///
    /// Claiming the lease is a write, so an idle process only reads, through `reader`.
    async fn run_if_due(
        &self,
        reader: &CleanupTask,
        is_first: &mut bool,
        shutdown: &CancellationToken,
        reporter: &mut StatusReporter,
    ) -> Result<Duration, StoreError> {
        let idle_interval = self.config.idle_interval();
        let retention_ms = if !self.inherits {
            Some(self.retention_ms)
        } else if without_logging(inbox::has_expired(reader, inherited::MIN_RETENTION_MS)).await? {
            without_logging(Box::pin(inherited::retention_ms(reader.db(), reader.name(), self.of_service))).await?
        } else {
            None
        };
        let Some(retention_ms) = retention_ms else { return Ok(idle_interval) };
        let state = without_logging(reader.load_or_create()).await?;
        let retained_forever = is_forever(state.longest_retention_ms);
        reporter.update(|status| status.retained_forever = retained_forever);
        let available_in = state.due_in.max(state.lease_remaining);
        if !available_in.is_zero() {
            return Ok(available_in);
        }
        if retained_forever {
            return Ok(idle_interval);
        }
        // The first pass on the log reports a mistake in the deployment, long before an event expires.
        let is_needed = if reader.is_log() {
            *is_first || without_logging(log::needs_pass(reader, retention_ms.max(state.longest_retention_ms))).await?
        } else {
            without_logging(inbox::has_expired(reader, retention_ms)).await?
        };
        if !is_needed {
            reporter.update(|status| (status.passes, status.kept) = (status.passes + 1, 0));
            return Ok(idle_interval);
        }
        if let Some(lease) = without_logging(self.task.claim(&state)).await? {
            *is_first = false;
            self.run_pass(lease, &state, retention_ms, shutdown, reporter).await;
        }
        Ok(self.config.interval)
    }

    /// Runs a periodic pass, releases the lease and reports the outcome.
    async fn run_pass(
        &self,
        lease: CleanupLease<'_>,
        state: &TaskState,
        retention_ms: i64,
        shutdown: &CancellationToken,
        reporter: &mut StatusReporter,
    ) {
        let mut counted = 0_u64;
        let on_batch = |report: CleanupReport| {
            let deleted = report.deleted - counted;
            counted = report.deleted;
            // A consumer records its own metric.
            if self.task.is_log() {
                metrics::count(&self.database, metrics::CLEANED, &[], deleted);
            }
            reporter.update(|status| {
                status.deleted += deleted;
                status.kept = report.kept;
            });
        };
        let result = pass::run(&lease, retention_ms, self.config, shutdown, on_batch).await;

        if state.may_warn
            && let Err(error) =
                without_logging(Box::pin(warn_about_kept_events(&lease, state, retention_ms, &result))).await
        {
            self.report_failure(reporter, "failed to check which consumers keep expired events", &error);
        }
        if !matches!(result, Err(CleanupError::LeaseLost)) {
            // An interrupted pass stays due, so that another process can continue immediately.
            let due_in = match result {
                Ok(false) => Duration::ZERO,
                Ok(true) | Err(CleanupError::KeptForProjection(_)) if counted == 0 => self.config.idle_interval(),
                _ => self.config.interval,
            };
            if let Err(error) = without_logging(lease.release(due_in)).await {
                let context = "failed to release the cleanup lease; waiting for it to expire";
                self.report_failure(reporter, context, &error);
            }
        }
        if let Err(error @ CleanupError::Paused { .. }) = &result {
            self.report_failure(reporter, "failed to clean up the event log", error);
        }
        // A lost lease has no source. It is not a failure, because the new owner continues the work.
        // Neither is a projection that keeps the log, which has its own warning.
        if let Err(error) = &result
            && let Some(source) = error.source()
        {
            self.report_failure(reporter, &error.to_string(), source);
        }
        if matches!(result, Ok(true)) {
            reporter.update(|status| status.passes += 1);
        }
    }

    fn report_failure(&self, reporter: &mut StatusReporter, context: &str, error: &(dyn Error + 'static)) {
        let error = chain(error);
        if self.task.is_log() {
            let message = format!("{context}: {error}");
            tracing::warn!(relay = %self.task.owner, error = %message, "outbox cleanup failed; retrying later");
            metrics::count(&self.database, metrics::CLEANUP_FAILURES, &[], 1);
            reporter.update(|status| status.last_error = Some(message.into()));
        } else {
            tracing::warn!(consumer = self.task.name(), error, "inbox cleanup failed; retrying later");
        }
    }
}

/// Names the consumers that keep events from expiring, after a pass with this `result`.
///
/// If a setting turns a consumer off, its subscription stays and the log grows without any error. A restart also leaves
/// a subscription without readers, so it counts only once it has kept events for longer than the retention.
async fn warn_about_kept_events(
    lease: &CleanupLease<'_>,
    state: &TaskState,
    retention_ms: i64,
    result: &Result<bool, CleanupError>,
) -> Result<(), StoreError> {
    if let Err(CleanupError::KeptForProjection(consumer)) = result {
        if lease.record_warning().await? {
            tracing::warn!(
                consumer,
                "a projection keeps all events from expiring; deploy it with `allow_log_expiry`, which gives up \
                 rebuilds, or run `outbox consumers remove NAME --reason TEXT` if it is obsolete"
            );
        }
    } else if state.has_inactive_subscription && matches!(result, Ok(true)) {
        let retention_ms = retention_ms.max(state.longest_retention_ms);
        let consumers = subscriptions::exceeding_retention(lease.db(), retention_ms).await?;
        if !consumers.is_empty() && lease.record_warning().await? {
            for consumer in consumers {
                tracing::warn!(
                    consumer,
                    "a subscription that is not being read keeps events from expiring; start or resume its consumer, \
                     or remove the subscription as `outbox doctor` describes"
                );
            }
        }
    }
    Ok(())
}
