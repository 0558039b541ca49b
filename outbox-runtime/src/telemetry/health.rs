//! Health checks.

use serde::Serialize;

/// The health of a service, relay or consumer. Give a load balancer only that of a service.
///
/// It reflects the last observed state and requires no I/O, so it is cheap to check often.
///
/// ```
/// use outbox_runtime::{Health, Relay};
///
/// /// Returns the status code and body of `GET /ready`.
/// fn ready(relay: &Relay) -> (u16, String) {
///     let Health { ready, reason, .. } = relay.health();
///     (if ready { 200 } else { 503 }, reason.unwrap_or_default())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
#[doc(alias("liveness", "readiness", "health check"))]
pub struct Health {
    /// Whether the task is running. Once `false`, it stays `false`, and the task must be restarted.
    pub live: bool,
    /// Whether a service should get traffic, or whether a relay or consumer can currently process events. A live task
    /// recovers from outages without a restart.
    pub ready: bool,
    /// The reason that the task is not live or not ready. A ready service lists the problems of its components.
    pub reason: Option<String>,
}

impl Health {
    pub(crate) fn healthy() -> Self {
        Self { live: true, ready: true, reason: None }
    }

    pub(crate) fn not_ready(summary: &str, error: Option<&str>) -> Self {
        Self { live: true, ready: false, reason: Some(format_reason(summary, error)) }
    }

    pub(crate) fn terminated(summary: &str, error: Option<&str>) -> Self {
        Self { live: false, ready: false, reason: Some(format_reason(summary, error)) }
    }
}

fn format_reason(summary: &str, error: Option<&str>) -> String {
    match error {
        Some(error) if error.starts_with(summary) => error.to_owned(),
        Some(error) => format!("{summary}: {error}"),
        None => summary.to_owned(),
    }
}
