//! Manual cleanup of the event log.

use std::time::Duration;

use chrono::TimeDelta;
use sea_orm::DatabaseConnection;

use crate::{
    db::{StoreError, autocommit},
    retention::{CleanupConfig, CleanupError, CleanupReport, CleanupRunner, policy::retention_millis},
    store::{cleanup::lease::CleanupTask, outbox::log, stats::verify},
};

/// A single cleanup pass over the event log, for example from a cron job.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::admin::{Cleanup, CleanupError};
///
/// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), CleanupError> {
/// let month = Duration::from_secs(30 * 24 * 3_600);
/// let report = Cleanup::older_than(month).run(&db).await?;
/// println!("{} events deleted, {} kept", report.deleted, report.kept);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "a cleanup does nothing until `run` is called"]
#[doc(alias("purge", "prune"))]
pub struct Cleanup {
    retention: Duration,
    config: CleanupConfig,
}

impl Cleanup {
    /// Creates a pass that deletes published events recorded more than `age` ago, by the database clock.
    ///
    /// If a live service or relay has a longer retention, that retention applies instead. Events that a subscription
    /// has not read are kept, and so are all later ones.
    pub fn older_than(age: Duration) -> Self {
        Self { retention: age, config: CleanupConfig::default() }
    }

    /// Sets the batch size and the pause between batches. The interval is ignored.
    pub fn config(mut self, config: CleanupConfig) -> Self {
        self.config = config;
        self
    }

    /// Returns the age that currently applies, which is the longest of this pass's and the live processes' retentions.
    ///
    /// # Errors
    /// Returns [`CleanupError::RetainedForever`], [`CleanupError::KeptForProjection`] or [`CleanupError::Store`].
    pub async fn effective_age(&self, db: &DatabaseConnection) -> Result<Duration, CleanupError> {
        Ok(Duration::from_millis(self.runner(db)?.effective_retention_ms().await?.unsigned_abs()))
    }

    /// Counts the published events that are old enough to delete. The query scans all of them.
    ///
    /// A pass deletes fewer events if some were published late.
    ///
    /// # Errors
    /// Returns [`CleanupError::RetainedForever`], [`CleanupError::KeptForProjection`] or [`CleanupError::Store`].
    pub async fn count(&self, db: &DatabaseConnection) -> Result<u64, CleanupError> {
        let runner = self.runner(db)?;
        let retention = TimeDelta::milliseconds(runner.effective_retention_ms().await?);
        Ok(log::count_published_before(db, verify::now(db).await? - retention).await?)
    }

    /// Runs the pass now, regardless of the relays' cleanup schedule.
    ///
    /// If Debezium publishes the outbox, the pass first waits up to three minutes for the connector to
    /// confirm all earlier commits.
    ///
    /// Dropping the future loses no data, but blocks other cleanups for up to 30 seconds, until its lease expires.
    ///
    /// # Errors
    /// Returns [`CleanupError::Busy`] if another pass is running. See [`CleanupError`] for the other cases.
    pub async fn run(&self, db: &DatabaseConnection) -> Result<CleanupReport, CleanupError> {
        self.run_with_progress(db, |_| {}).await
    }

    /// Like [`run`](Self::run), but passes the running totals to `on_progress` after each batch.
    ///
    /// # Errors
    /// Fails like [`run`](Self::run).
    pub async fn run_with_progress(
        &self,
        db: &DatabaseConnection,
        on_progress: impl Fn(CleanupReport) + Send + Sync,
    ) -> Result<CleanupReport, CleanupError> {
        autocommit::check_enabled(db).await?;
        self.runner(db)?.run_once(on_progress).await
    }

    fn runner(&self, db: &DatabaseConnection) -> Result<CleanupRunner, StoreError> {
        Ok(CleanupRunner::new(CleanupTask::log(db)?, retention_millis(self.retention), self.config))
    }
}
