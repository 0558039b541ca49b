//! What a probe is told.

use serde::Serialize;

/// The health of a relay or a consumer, for the probes of an orchestrator.
///
/// It says what was last seen and asks nobody, so a probe may be as frequent as it likes.
///
/// ```
/// use outbox_runtime::{Health, Relay};
///
/// /// Status code and body of `GET /ready`.
/// fn ready(relay: &Relay) -> (u16, String) {
///     let Health { ready, reason, .. } = relay.health();
///     (if ready { 200 } else { 503 }, reason.unwrap_or_default())
/// }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Health {
    /// Its task runs. Once false it stays false: only a new one helps, so a liveness probe may end the program.
    pub live: bool,
    /// It does its work at this moment. It gets ready again by itself, and a restart does not help.
    pub ready: bool,
    /// Why it is not live or not ready.
    pub reason: Option<String>,
}

impl Health {
    pub(crate) fn good() -> Self {
        Self { live: true, ready: true, reason: None }
    }

    /// `what` is wrong, with the error behind it.
    pub(crate) fn waiting(what: &str, error: Option<&str>) -> Self {
        Self { live: true, ready: false, reason: Some(told(what, error)) }
    }

    pub(crate) fn ended(what: &str, error: Option<&str>) -> Self {
        Self { live: false, ready: false, reason: Some(told(what, error)) }
    }
}

fn told(what: &str, error: Option<&str>) -> String {
    error.map_or_else(|| what.to_owned(), |error| format!("{what}: {error}"))
}
