//! Spans, metrics and health checks. None of them include event payloads.

mod health;
#[cfg_attr(not(feature = "metrics"), allow(unreachable_pub, reason = "exported only with the `metrics` feature"))]
#[cfg_attr(not(feature = "metrics"), allow(dead_code, reason = "exported only with the `metrics` feature"))]
pub mod metrics;
pub(crate) mod propagation;
mod quiet;
pub(crate) mod span;

pub use health::Health;
pub use propagation::{correlated, with_headers};
pub(crate) use quiet::quiet;

const MAX_CHAIN_CHARS: usize = 2_000;

/// Formats an error and its sources, separated by colons, for logging or storage. Truncates long messages.
pub(crate) fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let message = next.to_string();
        // Some errors already include their source in their own message.
        if !text.ends_with(&message) {
            text.push_str(": ");
            text.push_str(&message);
        }
        cause = next.source();
    }
    // PostgreSQL cannot store U+0000 in text.
    text.chars().map(|c| if c == '\0' { '\u{fffd}' } else { c }).take(MAX_CHAIN_CHARS).collect()
}
