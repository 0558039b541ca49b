//! Cleanup errors.

use crate::{db::StoreError, event::BoxError};

/// An error that prevented a cleanup pass from completing. Batches deleted before the error stay deleted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CleanupError {
    /// A relay or another manual cleanup holds the cleanup lease.
    #[error("somebody else cleans the log at this moment: let it, or try later")]
    Busy,
    /// A live relay is configured with [`Retention::Forever`](crate::Retention::Forever).
    #[error("a relay that runs was told `Retention::Forever`: stop it, or give it another retention")]
    RetainedForever,
    /// The cleanup lease expired and another process claimed it.
    #[error("cleaning took so long that somebody else went on with it")]
    LeaseLost,
    /// The archive sink failed or panicked. Its batch was not deleted.
    #[error("the archive refused a batch, so nothing of it was deleted")]
    Archive(#[source] BoxError),
    /// At least one event could not be decoded for archiving and was kept. All other events were processed.
    #[error("some events stay, since they cannot be archived: {0}")]
    Unreadable(String),
    /// A database operation failed.
    #[error("the log could not be cleaned")]
    Store(#[from] StoreError),
}
