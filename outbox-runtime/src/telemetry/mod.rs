//! Spans, metrics and health checks. None of them include event payloads.

mod duration;
mod health;
#[cfg_attr(not(feature = "metrics"), allow(unreachable_pub, reason = "exported only with the `metrics` feature"))]
#[cfg_attr(not(feature = "metrics"), allow(dead_code, reason = "exported only with the `metrics` feature"))]
pub mod metrics;
pub(crate) mod propagation;
mod shell;
pub(crate) mod span;
mod without_logging;

pub use duration::{format_age, format_duration};
pub use health::Health;
pub use propagation::{correlated, in_reply_to, with_headers};
pub use shell::shell_word;
pub(crate) use without_logging::without_logging;

pub(crate) use crate::event::chain;
