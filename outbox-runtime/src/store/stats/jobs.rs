//! Lists jobs by their timers.

use chrono::{DateTime, Utc};
use sea_orm::DatabaseConnection;
use uuid::Uuid;

use super::query::fetch;
use crate::{
    db::{Dialect, FromRow, StoreError},
    event::job::JOB_AGGREGATE,
};

/// A [job](crate::ServiceBuilder::job) that a service has declared.
#[derive(Clone, Debug, PartialEq, Eq, FromRow)]
#[non_exhaustive]
pub struct JobInfo {
    /// The job's name.
    pub name: String,
    /// The timer of its next run.
    pub timer_id: Uuid,
    /// When that run is due, by the database clock.
    pub due_at: DateTime<Utc>,
    /// Whether no service has tried to fire the timer within a minute, which any that declares the job would do.
    pub is_overdue: bool,
}

/// Lists the jobs by name, including those that no service declares any more.
///
/// # Errors
/// Returns [`StoreError`] if the query fails.
pub async fn list(db: &DatabaseConnection) -> Result<Vec<JobInfo>, StoreError> {
    let sql = format!(
        "SELECT name, timer_id, due_at, fire_at < {} AS is_overdue FROM outbox_timers
         WHERE owner = '' AND aggregate_key = $1 ORDER BY name",
        Dialect::of(db)?.ago("60000")
    );
    fetch(db, &sql, &[JOB_AGGREGATE.into()]).await
}
