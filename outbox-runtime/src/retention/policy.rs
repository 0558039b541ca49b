//! The retention policy of the event log.

use std::time::Duration;

use serde::{Deserialize, Deserializer};

use crate::settings::{Parser, parse_duration};

/// Represents unlimited retention: a thousand years, which every database can still subtract from its clock.
const FOREVER_MS: i64 = 1_000 * 365 * 24 * 3_600 * 1_000;

/// How long published events stay in the log. Unpublished events are never deleted.
///
/// Deserializes from a duration such as `"30d"`, or from `"forever"`.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::{Service, retention::Retention};
///
/// # async fn run(db: sea_orm::DatabaseConnection) -> Result<(), outbox_runtime::ServiceError> {
/// let month = Duration::from_secs(30 * 24 * 3_600);
/// let service = Service::builder(db).retention(Retention::For(month)).start().await?;
/// # drop(service);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias("TTL", "expiry"))]
pub enum Retention {
    /// Keeps each event for this long after it was recorded, by the database clock.
    ///
    /// If more than half of the duration passes before a relay publishes an event, the event is late and the duration
    /// counts from its publication.
    ///
    /// Keep events for at least an hour. A `save` that is retried after a commit with an unknown outcome needs them
    /// to detect that the first attempt succeeded.
    For(Duration),
    /// Keeps all events, and prevents other processes from deleting them while this service or relay is running.
    Forever,
}

impl Retention {
    pub(crate) fn retention_ms(self) -> i64 {
        match self {
            Self::For(duration) => retention_millis(duration),
            Self::Forever => FOREVER_MS,
        }
    }
}

impl<'de> Deserialize<'de> for Retention {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // `none` and `0` are errors, because they could mean either "delete nothing" or "keep nothing".
        deserializer.deserialize_str(Parser {
            expected: "a positive duration such as `30d`, or `forever`",
            parse: |text| match text {
                "forever" => Some(Self::Forever),
                _ => parse_duration(text).ok().filter(|duration| !duration.is_zero()).map(Self::For),
            },
        })
    }
}

/// Converts a retention to milliseconds, rounding up so that no row expires early.
pub(crate) fn retention_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(FOREVER_MS).min(FOREVER_MS)
}

pub(crate) fn is_forever(retention_ms: i64) -> bool {
    retention_ms >= FOREVER_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retention_rounds_up_and_saturates() {
        assert_eq!(retention_millis(Duration::from_nanos(1)), 1);
        assert!(is_forever(retention_millis(Duration::MAX)));
        assert!(!is_forever(retention_millis(Duration::from_hours(100 * 365 * 24))));
    }
}
