//! Finds the jobs that no running service declares.
//!
//! A removal looks like a rollback or an outage, so only an operator can delete what a job has left behind.

use super::finding::{Finding, Severity, finding};
use crate::{
    event::job::JOB_CONSUMER,
    store::{
        inbox::instances::HEARTBEAT_TIMEOUT,
        stats::{consumers::ConsumerHealth, jobs::JobInfo},
    },
    telemetry::shell_word,
};

/// These findings raise no alert, because the overdue timer or the stopped consumer does.
pub(super) fn check_undeclared(jobs: &[JobInfo], consumers: &[ConsumerHealth]) -> Vec<Finding> {
    let is_stopped = consumers.iter().any(|one| one.name == JOB_CONSUMER && one.stopped_for >= Some(HEARTBEAT_TIMEOUT));
    let describe = |JobInfo { name, .. }: &JobInfo| {
        let quoted = shell_word(name);
        let remedy =
            format!("start its service. If it was removed or renamed, run `outbox jobs remove {quoted} --reason TEXT`");
        finding("jobs", Severity::Problem, format!("no running service declares job `{name}`"), &remedy)
    };
    jobs.iter().filter(|job| is_stopped || job.is_overdue).map(describe).collect()
}
