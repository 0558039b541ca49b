//! Spans, metrics and health checks. None of them include event payloads.

mod health;
#[cfg_attr(not(feature = "metrics"), allow(unreachable_pub, reason = "it is public with the feature"))]
#[cfg_attr(not(feature = "metrics"), allow(dead_code, reason = "nobody asks for them"))]
pub mod metrics;
pub(crate) mod propagation;
pub(crate) mod span;

pub use health::Health;
pub use propagation::{CAUSATION_HEADER, CORRELATION_HEADER, correlated};

/// An error with its causes, as one line for a log or a table: at most `CHAIN` characters.
pub(crate) fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(next) = cause {
        let more = next.to_string();
        // Transparent wrappers repeat their cause word for word.
        if !text.ends_with(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        cause = next.source();
    }
    // PostgreSQL's text refuses U+0000.
    text.chars().map(|c| if c == '\0' { '\u{fffd}' } else { c }).take(CHAIN).collect()
}

const CHAIN: usize = 2_000;
