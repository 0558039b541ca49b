//! Checks the health, verification and parked events of consumers of every kind.

use std::time::Duration;

use super::{
    alert,
    finding::{FAILING_THRESHOLD, Finding, Severity, count, finding, passed},
};
use crate::{
    admin::{repair::Reason, status::Status},
    store::{
        inbox::{
            instances::{ConsumerState, HEARTBEAT_TIMEOUT},
            record::{ConsumerProgress, Verdict},
        },
        stats::{
            consumers::{ConsumerHealth, Inputs},
            overview::{FailingJob, ParkedCount},
        },
    },
    telemetry::{format_age, shell_word},
};

/// A dependency can ask for a delay of minutes.
const UNAVAILABLE_THRESHOLD: Duration = Duration::from_mins(15);
/// Most brokers redeliver an event within a minute, so the event of an older gap is probably lost.
const GAP_THRESHOLD: Duration = Duration::from_mins(10);
/// Old instances receive newer versions of events until a rolling deployment has finished.
const NEWER_VERSION_THRESHOLD: Duration = Duration::from_mins(30);
const MAX_VERIFICATION_AGE: Duration = Duration::from_hours(24);
const MAX_CONSUMER_LAG: u64 = 1_000;

/// Completes the remedies that verify a consumer of another database's events.
pub(super) fn add_outbox_advice(findings: &mut [Finding], status: &Status, inputs: &[Inputs]) {
    let own_id = status.producer_id.as_ref().filter(|_| !status.only_consumes);
    for one in inputs.iter().filter(|one| own_id.is_none_or(|own| one.producers.iter().any(|id| id != own))) {
        let commands = ['`', ' '].map(|end| format!("verify --consumer {}{end}", shell_word(&one.consumer)));
        for finding in &mut *findings {
            if commands.iter().any(|command| finding.remedy.contains(command)) {
                finding.remedy.push_str(". Pass each producer's database to `verify` with `--outbox URL`");
            }
        }
    }
}

pub(super) fn check_consumer(consumer: &ConsumerHealth) -> Vec<Finding> {
    let ConsumerHealth { name, instances, .. } = consumer;
    let mut findings = Vec::new();
    let describe = |severity, found: String, remedy: &str| {
        finding("consumer health", severity, format!("consumer `{name}` {found}"), remedy)
    };
    let quoted = shell_word(name);
    let check_logs = "check its last error with `outbox consumers list`, and its logs";
    let (ready, total) = (consumer.ready_instances(), instances.len());
    if let Some(stopped_for) = consumer.stopped_for {
        // A deployment may stop the old instance before it starts the new one.
        let severity = if stopped_for < HEARTBEAT_TIMEOUT { Severity::Note } else { Severity::Problem };
        let remedy =
            format!("start it. If it is no longer needed, run `outbox consumers remove {quoted} --reason TEXT`");
        let stopped = describe(severity, format!("has been stopped for {} s", stopped_for.as_secs()), &remedy);
        findings.push(stopped.raising_if(severity == Severity::Problem, alert::CONSUMER_STOPPED, name));
    }
    if let Some(paused_for) = consumer.paused_for {
        let remedy = format!("run `outbox consumers resume {quoted} --reason TEXT` before a broker's retention ends");
        let paused = describe(Severity::Warning, format!("has been paused for {} s", paused_for.as_secs()), &remedy);
        findings.push(paused.raising(alert::CONSUMER_PAUSED, name));
    }
    let mut started = instances.iter().filter(|instance| instance.age >= HEARTBEAT_TIMEOUT);
    let problem = started.find_map(|instance| instance.problem.as_ref());
    if let Some(problem) = problem {
        let found = format!("has {ready} of {total} instances ready: {problem}");
        let unready = match &consumer.last_error {
            Some((age, error)) => {
                let found = format!("{found}; last error, {} s ago", age.as_secs());
                describe(Severity::Warning, found, check_logs).quoting(error)
            }
            None => describe(Severity::Warning, found, check_logs),
        };
        findings.push(unready.raising_if(ready < total, alert::CONSUMER_NOT_READY, name));
    }
    let lag = consumer.lag.unwrap_or(0);
    let is_blocked = matches!(consumer.state, ConsumerState::Halted | ConsumerState::Waiting);
    match consumer.state {
        ConsumerState::Stalled => {
            let found = format!("is {lag} events behind and is making no progress");
            let stalled = describe(Severity::Warning, found, check_logs);
            findings.push(stalled.raising_if(consumer.paused_for.is_none(), alert::CONSUMER_BEHIND, name));
        }
        _ if lag > MAX_CONSUMER_LAG && consumer.paused_for.is_none() && !is_blocked => {
            let remedy = if consumer.is_projection || consumer.is_index {
                "if the lag does not shrink, speed up the handlers or use batches"
            } else {
                "if the lag does not shrink, speed up the handlers, use batches or raise `concurrency`"
            };
            let cause = consumer.unbatched_reason.as_ref().map(|why| format!(" and does not batch, because {why}"));
            let found = format!("is {lag} events behind{}", cause.unwrap_or_default());
            findings.push(describe(Severity::Warning, found, remedy).raising(alert::CONSUMER_BEHIND, name));
        }
        _ => {}
    }
    if consumer.has_lost_messages {
        let remedy = format!(
            "recover the events with `outbox verify --consumer {quoted} --repair --reason TEXT`, and raise the \
             broker's retention. This warning ends after an hour"
        );
        let missed = describe(Severity::Warning, "has missed messages, which its broker dropped".to_owned(), &remedy);
        findings.push(missed.raising(alert::CONSUMER_LOST_MESSAGES, name));
    }
    // An instance that is starting passes the check, but a crash loop has one for long enough to raise the alert.
    let is_starting = ready < total && problem.is_none();
    if findings.is_empty() || is_starting {
        let describe = |age| format!(" as of {} ago; an idle one that runs alone reports rarely", format_age(age));
        let caveat = instances.iter().find_map(|instance| instance.quiet_for).map(describe).unwrap_or_default();
        let found = format!("consumer `{name}` has {ready} of {total} instances ready{caveat}");
        findings.push(passed("consumer health", found).raising_if(is_starting, alert::CONSUMER_NOT_READY, name));
    }
    findings
}

pub(super) fn check_verification(consumer: &ConsumerHealth) -> Finding {
    let name = &consumer.name;
    let quoted = shell_word(name);
    let remedy = format!("run `outbox verify --consumer {quoted}`");
    let Some((last, age)) = consumer.verification.as_ref().zip(consumer.verification_age) else {
        let remedy = format!("{remedy}, or set `verify_every` on its service");
        return finding("verification", Severity::Note, format!("consumer `{name}` has not been verified"), &remedy);
    };
    let is_stale = age > MAX_VERIFICATION_AGE;
    let age = format_age(age);
    let found = |result: &str| format!("consumer `{name}` {result}, as of {age} ago");
    let checked = match last.verdict {
        Verdict::Complete if is_stale => finding("verification", Severity::Note, found("has lost no events"), &remedy),
        Verdict::Complete => passed("verification", found("has lost no events")),
        Verdict::Unknown => finding("verification", Severity::Warning, found("is not known to be complete"), &remedy)
            .raising(alert::VERIFY_UNKNOWN, name),
        Verdict::Lost => {
            // The events that a projection needs a rebuild for are not counted.
            let result = match last.lost {
                0 => "needed a rebuild".to_owned(),
                events => format!("has lost {}", count(events, "event")),
            };
            finding("verification", Severity::Problem, found(&result), &remedy).raising(alert::VERIFY_LOST, name)
        }
    };
    checked.raising_if(is_stale, alert::VERIFY_STALE, name)
}

/// Returns `None` for events that are only blocked by another parked event.
pub(super) fn check_parked(parked: &ParkedCount, consumers: &[ConsumerHealth]) -> Option<Finding> {
    let reason = parked.reason.as_ref()?;
    let consumer = &parked.consumer;
    let events = count(parked.events, "event");
    let condition = match reason {
        Reason::Quarantined => format!("has quarantined {events}"),
        Reason::Failing => format!("is retrying {events}"),
        Reason::Unavailable => format!("cannot apply {events} until a dependency is available"),
        Reason::Gap => format!("cannot apply {events} until earlier events arrive"),
        Reason::NewerVersion => {
            format!("cannot apply {events} until it is upgraded, or a removed handler's type is dropped")
        }
        Reason::SequenceConflict => format!("has received {events} with a sequence that it has already applied"),
        other => format!("has parked {events} as {other}"),
    };
    let age = format_age(parked.oldest);
    let found = format!("consumer `{consumer}` {condition}; the oldest has waited for {age}");
    let quoted = shell_word(consumer);
    let mut remedy = format!("run `outbox parked list --consumer {quoted}`");
    if matches!(reason, Reason::Gap) {
        remedy = format!(
            "if they do not arrive, replay them or run `outbox verify --consumer {quoted} --repair --reason TEXT`. \
             To see the gaps, {remedy}"
        );
    }
    let (alert, threshold, late_severity) = match reason {
        Reason::Quarantined => (alert::CONSUMER_QUARANTINED, Duration::ZERO, Severity::Problem),
        Reason::SequenceConflict => (alert::CONSUMER_CONFLICT, Duration::ZERO, Severity::Problem),
        Reason::Failing => (alert::CONSUMER_FAILING, FAILING_THRESHOLD, Severity::Problem),
        Reason::Unavailable => (alert::CONSUMER_DEPENDENCY_UNAVAILABLE, UNAVAILABLE_THRESHOLD, Severity::Problem),
        Reason::Gap => (alert::CONSUMER_GAP, GAP_THRESHOLD, Severity::Warning),
        Reason::NewerVersion => (alert::CONSUMER_TOO_OLD, NEWER_VERSION_THRESHOLD, Severity::Warning),
        _ => return Some(finding("consumers", Severity::Warning, found, &remedy)),
    };
    let is_late = parked.oldest >= threshold;
    // A halted projection has its own alert.
    let is_halted_by_failure = matches!(reason, Reason::Failing)
        && consumers.iter().any(|one| one.name == *consumer && matches!(one.progress, ConsumerProgress::Halted { .. }));
    let severity = if is_late { late_severity } else { Severity::Warning };
    Some(finding("consumers", severity, found, &remedy).raising_if(is_late && !is_halted_by_failure, alert, consumer))
}

pub(super) fn check_job(FailingJob { consumer, name, failing_for }: &FailingJob) -> Option<Finding> {
    let found = format!("job `{name}` of consumer `{consumer}` has been failing for {}", format_age(*failing_for));
    let quoted = shell_word(consumer);
    let remedy = format!(
        "find the error with `outbox parked list --consumer {quoted} --reveal` and fix its cause; the job then runs \
         automatically"
    );
    (*failing_for >= FAILING_THRESHOLD).then(|| finding("consumers", Severity::Problem, found, &remedy))
}

pub(super) fn check_versions(consumer: &ConsumerHealth) -> Option<Finding> {
    let mismatch = consumer.mismatch.as_ref()?;
    let (problem, remedy) = mismatch.explain(&consumer.name);
    let severity =
        if mismatch.is_stuck() && !mismatch.is_owner_running { Severity::Problem } else { Severity::Warning };
    let mismatched = finding("consumers", severity, format!("`{}`: {problem}", consumer.name), &remedy);
    Some(mismatched.raising_if(!mismatch.is_owner_running, alert::CONSUMER_NEEDS_ATTENTION, &consumer.name))
}

pub(super) fn check_progress(consumer: &ConsumerHealth) -> Option<Finding> {
    if consumer.mismatch.as_ref().is_some_and(|mismatch| !mismatch.is_owner_running) {
        // `check_versions` reports this.
        return None;
    }
    let ConsumerHealth { name, progress, .. } = consumer;
    let mut found = format!("`{name}`: {progress}");
    let quoted = shell_word(name);
    let verify = format!("check it with `outbox verify --consumer {quoted}`");
    let rebuild = format!(
        "if none of its events have expired, run `outbox consumers rebuild {quoted} --reason TEXT` while a release with \
         all of its handlers is deployed. Otherwise keep its data: correct it with snapshot events, or repeat any \
         missed erasures with `erase --from`. Only then run \
         `outbox verify --consumer {quoted} --accept-loss --reason TEXT`"
    );
    let (severity, remedy) = match progress {
        ConsumerProgress::Halted { .. } => return Finding::for_halted_projection(name, progress),
        ConsumerProgress::Waiting { .. } => (Severity::Problem, "resolve this, because it processes nothing meanwhile"),
        ConsumerProgress::NeedsRebuild { .. } => (Severity::Problem, rebuild.as_str()),
        ConsumerProgress::Unknown { .. } => (Severity::Warning, verify.as_str()),
        ConsumerProgress::CatchingUp { .. } if consumer.lacks_reader => {
            found.push_str(", but no instance is reading its logs");
            let severity = if consumer.instances.is_empty() { Severity::Problem } else { Severity::Warning };
            (severity, "start an instance, or check its last error with `outbox consumers list`")
        }
        ConsumerProgress::CatchingUp { total: 1.., .. } | ConsumerProgress::CatchingUp { read: 1.., .. } => {
            (Severity::Note, "wait for the catch-up to finish")
        }
        ConsumerProgress::Filling { error: Some(_), .. } => {
            (Severity::Problem, "fix the cause, and the fill continues automatically")
        }
        ConsumerProgress::Filling { .. } => (Severity::Note, "wait for the fill to finish"),
        _ => return None,
    };
    // A catch-up without an instance is reported as a stopped consumer.
    let needs_attention = severity == Severity::Problem && !matches!(progress, ConsumerProgress::CatchingUp { .. });
    Some(finding("consumers", severity, found, remedy).raising_if(
        needs_attention,
        alert::CONSUMER_NEEDS_ATTENTION,
        name,
    ))
}
