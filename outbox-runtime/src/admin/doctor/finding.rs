//! The result of a check, and the thresholds and wording that several checks share.

use std::time::Duration;

use uuid::Uuid;

use super::alert::{self, Alert};
use crate::{
    admin::repair::Reason,
    db::StoreError,
    store::inbox::record::{ConsumerProgress, MAX_WAIT},
    telemetry::{self, format_age, shell_word},
};

/// The delay after which publishing is considered stuck.
pub(super) const STUCK_THRESHOLD: Duration = Duration::from_mins(5);
/// How long an event, a job or an index may keep failing before it is a problem.
pub(super) const FAILING_THRESHOLD: Duration = Duration::from_mins(2);

/// The severity of a [`Finding`], ordered from least to most severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Severity {
    /// The check passed.
    Good,
    /// Informational; the condition may be intended.
    Note,
    /// The condition is likely to cause problems over time or under load.
    Warning,
    /// Events are not being published or consumed, or may be lost.
    Problem,
}

/// The result of one check made by [`examine`](super::examine).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The area that was checked, such as `tables`, `settings` or `relays`.
    pub subject: &'static str,
    /// The severity of the condition.
    pub severity: Severity,
    /// A description of the condition.
    pub found: String,
    /// The suggested action. Empty if the check passed.
    pub remedy: String,
    /// The consumer and the ID of the parked event that causes the condition, if a single event does.
    pub parked_event: Option<(String, Uuid)>,
    /// The offset in `found` of the error that it quotes.
    error_start: Option<usize>,
    /// The alerts that the condition raises if it lasts, each with the name of its consumer, saga or slot, if any.
    pub(crate) alerts: Vec<(Alert, String)>,
}

impl Finding {
    /// Splits [`found`](Self::found) into the library's words and the error that they quote, which may contain data.
    /// The second part is empty if there is no such error.
    pub fn split_error(&self) -> (&str, &str) {
        let start = self.error_start.unwrap_or(self.found.len());
        self.found.split_at_checked(start).unwrap_or(("", self.found.as_str()))
    }

    /// Appends an error of a database, a publisher or application code.
    pub(super) fn quoting(mut self, error: &str) -> Self {
        self.found.push_str(": ");
        self.error_start = Some(self.found.len());
        self.found.push_str(error);
        self
    }

    /// Adds an alert about the consumer, saga or slot `name`, which is empty for the outbox itself.
    pub(super) fn raising(self, alert: Alert, name: &str) -> Self {
        self.raising_if(true, alert, name)
    }

    /// Like [`raising`](Self::raising), for an alert that concerns only some cases of the condition.
    pub(super) fn raising_if(mut self, is_raised: bool, alert: Alert, name: &str) -> Self {
        if is_raised {
            self.alerts.push((alert, name.to_owned()));
        }
        self
    }

    /// Describes the event at which the projection `name` is halted. Returns `None` for any other `progress`.
    pub fn for_halted_projection(name: &str, progress: &ConsumerProgress) -> Option<Self> {
        let ConsumerProgress::Halted { event_id, reason, age, is_erasure } = progress else { return None };
        let quoted = shell_word(name);
        let show = format!("`outbox parked show {event_id} --consumer {quoted} --reveal`");
        let retry = format!("`outbox parked retry {event_id} --consumer {quoted}`");
        let skip = format!("`outbox parked skip {event_id} --consumer {quoted} --reason TEXT`");
        let alternative = if *is_erasure {
            "Skipping this erasure can leave personal data in the read model until you erase the ID again".to_owned()
        } else {
            format!("To continue without the event, run {skip}")
        };
        let remedy = match reason {
            Reason::NewerVersion => format!(
                "deploy a release that handles the event's type and version; see {show}. The wait at a new type that \
                 no release has registered ends after {} minutes. Only if no release handles that type any more, run \
                 `outbox consumers drop-type {quoted} TYPE --reason TEXT`",
                MAX_WAIT.num_minutes()
            ),
            Reason::SequenceConflict => {
                format!(
                    "check the event with {show}. If it is a duplicate, run {skip}. Otherwise rebuild the projection"
                )
            }
            Reason::Unavailable => {
                format!("find the error with {show} and restore the dependency; the event is retried automatically")
            }
            Reason::Failing => format!(
                "find the error with {show} and fix its cause; the event is retried automatically. If it is erased, \
                 check `is_erased` in the handler. If it needs table rows of an erased event that was omitted, \
                 rebuild the projection. {alternative}"
            ),
            _ => format!("find the error with {show}, fix its cause and run {retry}. {alternative}"),
        };
        let found = format!("projection `{name}` is {progress}; the event has waited for {}", format_age(*age));
        let parked_event = Some((name.to_owned(), *event_id));
        let halted = finding("consumers", Severity::Problem, found, &remedy).raising(alert::PROJECTION_HALTED, name);
        Some(Self { parked_event, ..halted })
    }
}

pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

pub(super) fn passed(subject: &'static str, found: impl Into<String>) -> Finding {
    finding(subject, Severity::Good, found, "")
}

pub(super) fn finding(subject: &'static str, severity: Severity, found: impl Into<String>, remedy: &str) -> Finding {
    let (found, remedy) = (found.into(), remedy.to_owned());
    Finding { subject, severity, found, remedy, parked_event: None, error_start: None, alerts: Vec::new() }
}

/// A missing privilege or a timeout on a large log must not hide the other findings.
pub(super) fn not_checked(subject: &'static str, error: &StoreError) -> Finding {
    let remedy = "check again as `outbox_operator`, without a statement timeout";
    finding(subject, Severity::Note, "not checked", remedy).quoting(&telemetry::chain(error))
}
