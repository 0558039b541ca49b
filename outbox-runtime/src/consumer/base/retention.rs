//! Retention settings of a consumer's inbox.

use std::time::Duration;

use chrono::{DateTime, Utc};
use futures_util::future::{BoxFuture, FutureExt as _};
use sea_orm::DatabaseConnection;
use tokio_util::sync::CancellationToken;

use super::{error::ConsumerError, status::StatusReporter};
use crate::{
    clock,
    retention::{CleanupConfig, CleanupRunner, CleanupStatus, policy::retention_millis},
    store::cleanup::lease::CleanupTask,
};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct InboxRetention {
    /// How long inbox rows are kept.
    pub(crate) duration: Option<Duration>,
    /// Whether the retention of the log in the same database can apply if there is no `duration`.
    pub(crate) inherits: bool,
    /// The service's inbox retention, which is inherited instead of the log's.
    pub(crate) of_service: Option<Duration>,
    pub(crate) cleanup: CleanupConfig,
}

impl InboxRetention {
    /// Returns whether cleanup may have deleted the row of an event, which cannot be older than the event itself.
    pub(crate) fn may_have_expired(&self, occurred_at: DateTime<Utc>) -> bool {
        let age = clock::now().signed_duration_since(occurred_at).to_std().unwrap_or_default();
        self.duration.is_some_and(|retention| age >= retention)
    }

    /// Returns a future that deletes expired rows until `shutdown` is cancelled, or `None` if cleanup is disabled.
    pub(crate) fn cleanup_future(
        &self,
        db: &DatabaseConnection,
        consumer: &str,
        reporter: StatusReporter,
        shutdown: CancellationToken,
    ) -> Result<Option<BoxFuture<'static, ()>>, ConsumerError> {
        let task = CleanupTask::inbox(db, consumer).map_err(ConsumerError::Tables)?;
        let runner = match self.duration {
            Some(duration) => CleanupRunner::new(task, retention_millis(duration), self.cleanup),
            None if self.inherits => CleanupRunner::inheriting(task, self.of_service, self.cleanup),
            None => return Ok(None),
        };
        let mut previous = 0_u64;
        let on_status = move |status: &CleanupStatus| {
            reporter.record_cleanup(status.deleted - previous);
            previous = status.deleted;
        };
        Ok(Some(runner.run(shutdown, on_status).boxed()))
    }
}
