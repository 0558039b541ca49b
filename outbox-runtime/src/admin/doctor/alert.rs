//! The alerts that findings raise.
//!
//! A check judges the present state. Only Prometheus knows how long that state has lasted, so the sampler exports each
//! alert with its delay, and `examples/operations/alerts.yml` has one rule for each severity and delay.

/// A condition that an operator is told about if it lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Alert {
    /// Also the heading of its procedure in the guide's runbooks.
    pub(crate) name: &'static str,
    /// Whether to page. This differs from a finding's severity: a quarantined event is a problem that can wait.
    pub(crate) severity: &'static str,
    /// How long the condition must last, as a Prometheus duration.
    pub(crate) delay: &'static str,
}

const fn critical(name: &'static str, delay: &'static str) -> Alert {
    Alert { name, severity: "critical", delay }
}

const fn warning(name: &'static str, delay: &'static str) -> Alert {
    Alert { name, severity: "warning", delay }
}

// A delay of five minutes allows for a deployment, and one of a minute for an immediate repair.
pub(super) const NO_RELAY: Alert = critical("OutboxNoRelay", "5m");
pub(super) const LANES_UNCLAIMED: Alert = critical("OutboxLanesUnclaimed", "5m");
pub(super) const EVENTS_NOT_PUBLISHED: Alert = critical("OutboxEventsNotPublished", "1m");
pub(super) const EVENTS_QUARANTINED: Alert = warning("OutboxEventsQuarantined", "1m");
/// By default, a rejected event is quarantined within five minutes, so longer retries have another cause.
pub(super) const EVENTS_RETRIED: Alert = warning("OutboxEventsRetried", "15m");
pub(super) const TIMERS_OVERDUE: Alert = warning("OutboxTimersOverdue", "5m");

/// The delay allows for a bulk import.
pub(super) const SLOT_LAGS: Alert = warning("OutboxSlotLags", "15m");
pub(super) const SLOT_RETENTION_FILLS: Alert = critical("OutboxSlotRetentionFills", "1m");
pub(super) const SLOT_INACTIVE: Alert = critical("OutboxSlotInactive", "5m");
pub(super) const SLOT_LOST: Alert = critical("OutboxSlotLost", "1m");

pub(super) const CONSUMER_STOPPED: Alert = critical("OutboxConsumerStopped", "15s");
pub(super) const CONSUMER_NOT_READY: Alert = warning("OutboxConsumerNotReady", "5m");
/// The delay allows for catching up after a deployment.
pub(super) const CONSUMER_BEHIND: Alert = warning("OutboxConsumerBehind", "15m");
pub(super) const CONSUMER_LOST_MESSAGES: Alert = critical("OutboxConsumerLostMessages", "1m");
pub(super) const CONSUMER_PAUSED: Alert = warning("OutboxConsumerPaused", "1h");
pub(super) const CONSUMER_NEEDS_ATTENTION: Alert = warning("OutboxConsumerNeedsAttention", "5m");

pub(super) const CONSUMER_FAILING: Alert = warning("OutboxConsumerFailing", "1m");
pub(super) const CONSUMER_DEPENDENCY_UNAVAILABLE: Alert = warning("OutboxConsumerDependencyUnavailable", "1m");
pub(super) const CONSUMER_QUARANTINED: Alert = warning("OutboxConsumerQuarantined", "1m");
pub(super) const CONSUMER_CONFLICT: Alert = critical("OutboxConsumerConflict", "1m");
pub(super) const CONSUMER_GAP: Alert = warning("OutboxConsumerGap", "1m");
pub(super) const CONSUMER_TOO_OLD: Alert = warning("OutboxConsumerTooOld", "1m");

pub(super) const VERIFY_LOST: Alert = critical("OutboxVerifyLost", "1m");
/// A backlog or a parked event makes single results unknown.
pub(super) const VERIFY_UNKNOWN: Alert = warning("OutboxVerifyUnknown", "1d");
/// The delay allows for a daily schedule.
pub(super) const VERIFY_STALE: Alert = warning("OutboxVerifyStale", "1h");

pub(super) const PROJECTION_HALTED: Alert = critical("OutboxProjectionHalted", "5m");
pub(super) const PROJECTION_LAGS: Alert = warning("OutboxProjectionLags", "1m");
pub(super) const INDEX_DOCUMENTS_FAILING: Alert = warning("OutboxIndexDocumentsFailing", "5m");

pub(super) const SAGA_STUCK: Alert = critical("OutboxSagaStuck", "5m");
pub(super) const SAGA_OVERDUE: Alert = warning("OutboxSagaOverdue", "5m");
