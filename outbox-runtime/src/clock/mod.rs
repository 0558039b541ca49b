//! The time of events and of domain code.

#[cfg(all(feature = "_database", feature = "testing"))]
pub(crate) mod test_clock;
#[cfg(all(feature = "_database", feature = "testing"))]
pub(crate) mod test_run;

use chrono::{DateTime, SubsecRound as _, Utc};

/// Returns the current time with microsecond precision, so that it equals its stored copy.
///
/// Use this instead of `Utc::now()` in domain code. It reads the system clock, unless a `testing::TestService` exists
/// on the current Tokio runtime. It then returns the time of that test.
///
/// ```
/// let due_at = outbox_runtime::now() + chrono::TimeDelta::days(30);
/// assert_eq!(due_at.timestamp_subsec_nanos() % 1_000, 0);
/// ```
#[doc(alias("clock", "time"))]
pub fn now() -> DateTime<Utc> {
    simulated().unwrap_or_else(|| Utc::now().trunc_subsecs(6))
}

/// Returns the time of the current test, if it has a clock.
#[cfg(all(feature = "_database", feature = "testing"))]
pub(crate) fn simulated() -> Option<DateTime<Utc>> {
    test_clock::current()
}

#[cfg(not(all(feature = "_database", feature = "testing")))]
pub(crate) const fn simulated() -> Option<DateTime<Utc>> {
    None
}
