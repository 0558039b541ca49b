//! Cleanup errors.

use crate::db::StoreError;

/// An error that prevented a cleanup pass from completing. Batches deleted before the error stay deleted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CleanupError {
    /// A service, a relay or another manual cleanup holds the cleanup lease.
    #[error("another cleanup is in progress; try again later")]
    Busy,
    /// A live service or relay is configured with [`Retention::Forever`](crate::retention::Retention::Forever).
    #[error("cleanup is disabled by a running process with `Retention::Forever`; stop it or change its retention")]
    RetainedForever,
    /// The projection with this name needs the log for its rebuilds.
    #[error(
        "cleanup is disabled by projection `{0}`, whose rebuilds need the log; deploy it with `allow_log_expiry`, \
         which gives up rebuilds, or remove it if it is obsolete"
    )]
    KeptForProjection(String),
    /// Debezium publishes the outbox and may still need the events. Nothing was deleted.
    #[error("cleanup is paused because Debezium's slot `{slot}` {problem}")]
    #[non_exhaustive]
    Paused {
        /// The name of the connector's replication slot.
        slot: String,
        /// The state of the slot, and the remedy.
        problem: &'static str,
    },
    /// The cleanup lease expired and another process claimed it.
    #[error("cleanup lease expired and was claimed by another process")]
    LeaseLost,
    /// A database operation failed.
    #[error("failed to clean up the event log")]
    Store(#[from] StoreError),
}
