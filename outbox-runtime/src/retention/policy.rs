//! How long the log is kept, and what marking does about it.

use std::time::Duration;

/// How long events stay in the log after they were published. What is not published stays in any case.
///
/// ```
/// use std::time::Duration;
/// use outbox_runtime::{LocalBus, Relay, Retention};
///
/// # async fn run(db: sea_orm::DatabaseConnection, bus: LocalBus) -> Result<(), outbox_runtime::RelayError> {
/// let month = Duration::from_secs(30 * 24 * 3_600);
/// let relay = Relay::builder(db, bus).retention(Retention::For(month)).start().await?;
/// # drop(relay);
/// # Ok(()) }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Retention {
    /// Not at all: the log row goes in the statement that deletes the pending row. Nothing can be replayed.
    ///
    /// Nor does anything tell that an event was stored before. After a COMMIT whose outcome is unknown a second
    /// `save` can then find nothing of the first, and store row and events once more where the database
    /// makes the keys. Use [`For`](Self::For) with an hour or so if that may happen.
    None,
    /// So long since it was recorded, by the database's clock. An event that was published later than half of it
    /// counts from its publication.
    For(Duration),
    /// For ever.
    Forever,
}

/// Longer than any database of ours is old, and still an instant that each can compute.
const FOREVER: i64 = 1_000 * 365 * 24 * 3_600 * 1_000;

/// Whole milliseconds, none of them lost: what is longer than a thousand years is for ever.
pub(crate) fn retention_millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos().div_ceil(1_000_000)).unwrap_or(FOREVER).min(FOREVER)
}

/// As long as that is never over.
pub(crate) fn is_forever(retention_ms: i64) -> bool {
    retention_ms >= FOREVER
}

impl Retention {
    pub(crate) fn retention_ms(self) -> i64 {
        match self {
            Self::None => 0,
            Self::For(time) => retention_millis(time),
            Self::Forever => FOREVER,
        }
    }

    /// What marking does beside deleting pending rows. `None`: nothing.
    pub(crate) fn marking(retention: Option<Self>, audits: bool) -> Option<CompletionOptions> {
        match retention {
            None | Some(Self::Forever) => audits.then_some(CompletionOptions { retention_ms: 0, audits, drops: false }),
            Some(kept) => {
                Some(CompletionOptions { retention_ms: kept.retention_ms(), audits, drops: kept == Self::None })
            }
        }
    }
}

/// What is done with an event beside deleting its pending row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompletionOptions {
    pub(crate) retention_ms: i64,
    /// Every publication is written down, not only late ones.
    pub(crate) audits: bool,
    /// The log row goes, unless another live relay wants it kept.
    pub(crate) drops: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_time_is_cut_short() {
        assert_eq!(retention_millis(Duration::from_nanos(1)), 1);
        assert!(is_forever(retention_millis(Duration::MAX)));
        assert!(!is_forever(retention_millis(Duration::from_hours(100 * 365 * 24))));
    }
}
