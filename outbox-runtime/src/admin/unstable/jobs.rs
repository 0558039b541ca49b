//! Listing, running and removing [jobs](crate::ServiceBuilder::job).

use sea_orm::DatabaseConnection;

use super::timers;
pub use crate::store::stats::jobs::{JobInfo, list};
use crate::{
    admin::{
        consumers::{InboxPolicy, remove_consumer},
        error::AdminError,
        repair::Audit,
    },
    aggregate::Timer,
    event::job::{JOB_AGGREGATE, JOB_CONSUMER},
    store::inbox::{jobs as occurrences, registry},
};

/// Each run replaces the job's timer, so a change can miss it.
const MAX_REPEATS: usize = 3;

/// Returns whether the timer holds the next run of the job with its name.
pub fn is_job(timer: &Timer) -> bool {
    timer.is_recurring && timer.aggregate_type == JOB_AGGREGATE
}

/// Returns the job with this name.
///
/// # Errors
/// Returns [`AdminError::NotFound`] or [`AdminError::Store`].
pub async fn find(db: &DatabaseConnection, name: &str) -> Result<JobInfo, AdminError> {
    let found = list(db).await?.into_iter().find(|job| job.name == name);
    found.ok_or_else(|| AdminError::NotFound(format!("job `{name}` does not exist; run `outbox jobs list`")))
}

/// Requests a run with the current time, unless one is already due, and records this in the audit log. The schedule
/// does not change. Does not wait for the run, which needs a running service that declares the job.
///
/// # Errors
/// Returns [`AdminError::NotFound`], [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn run(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<(), AdminError> {
    let mut repeats = 0;
    loop {
        match timers::fire(db, find(db, name).await?.timer_id, audit).await {
            Err(AdminError::NotFound(_)) if repeats < MAX_REPEATS => repeats += 1,
            result => return result,
        }
    }
}

/// Fails like [`remove`] if the job has neither a timer nor a parked run.
///
/// # Errors
/// Returns [`AdminError::NotFound`] or [`AdminError::Store`].
pub async fn check_removal(db: &DatabaseConnection, name: &str) -> Result<(), AdminError> {
    if occurrences::parked_keys(db, name).await?.is_empty() { find(db, name).await.map(drop) } else { Ok(()) }
}

/// Deletes the timer and the parked runs of a job, and records this in the audit log. With the last job, also
/// [removes](remove_consumer) the consumer of the jobs, with its inbox and subscription.
///
/// A service that still declares the job restarts its schedule. If this call is interrupted, repeat it.
///
/// # Errors
/// Returns [`AdminError::InUse`] for the last job while its consumer is running, [`AdminError::NotFound`],
/// [`AdminError::Invalid`] or [`AdminError::Store`].
pub async fn remove(db: &DatabaseConnection, name: &str, audit: Audit<'_>) -> Result<(), AdminError> {
    audit.validate_for(db)?;
    check_removal(db, name).await?;
    let (own, others): (Vec<_>, Vec<_>) = list(db).await?.into_iter().partition(|job| job.name == name);
    if others.is_empty() && registry::find(db, JOB_CONSUMER).await?.is_some() {
        remove_consumer(db, JOB_CONSUMER, InboxPolicy::Delete, audit).await?;
    }
    for key in occurrences::parked_keys(db, name).await? {
        occurrences::discard(db, &key, audit.actor, audit.reason).await?;
    }
    // The timer comes last, so that the job stays listed until everything else is gone.
    for job in own {
        timers::cancel(db, job.timer_id, audit).await?;
    }
    Ok(())
}
