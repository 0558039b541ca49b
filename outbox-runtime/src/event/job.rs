//! The names under which jobs are stored.
//!
//! The occurrences of a job are the events of the aggregate that has its name as the ID. Each job also has its own
//! event type. A consumer's record lists the types that any release handles, so a replica that lacks the function parks
//! an occurrence for another one, instead of passing it.

/// The consumer that runs all jobs of a database.
#[cfg(feature = "_database")]
pub(crate) const JOB_CONSUMER: &str = "outbox.jobs";
#[cfg(feature = "_database")]
pub(crate) const JOB_AGGREGATE: &str = "outbox.job";
/// Precedes the job's name in its event type.
pub(crate) const JOB_TYPE_PREFIX: &str = "outbox.job.";

pub(crate) fn is_job(event_type: &str) -> bool {
    event_type.starts_with(JOB_TYPE_PREFIX)
}
