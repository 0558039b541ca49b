//! Replay errors.

use super::report::RejectedEvent;
use crate::{db::StoreError, transport::PublishError};

/// An error that prevented a replay from starting or completing.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReplayError {
    /// A selected event has been deleted from the log.
    #[error(
        "history gap: sequence {expected} of {sequence_name} {sequence_id} is missing from the log (next available: \
         {}); restore the events or use `accept_gaps`", found.map_or_else(|| "none".to_owned(), |n| n.to_string())
    )]
    #[non_exhaustive]
    HistoryGap {
        /// The name in the event's [`OrderingKey`](crate::event::OrderingKey): the aggregate's original name.
        sequence_name: String,
        /// The ID in the event's ordering key.
        sequence_id: String,
        /// The missing sequence number.
        expected: i64,
        /// The sequence number found instead, if any.
        found: Option<i64>,
    },
    /// The publisher rejected an event.
    #[error("{event} was rejected; fix the cause and resume, or use `skip_rejected`")]
    #[non_exhaustive]
    Rejected {
        /// The rejected event.
        event: Box<RejectedEvent>,
        /// The publisher's error.
        #[source]
        source: PublishError,
    },
    /// The configuration of the replay is invalid.
    #[error("invalid replay configuration: {0}")]
    InvalidConfig(String),
    /// Reading the log failed.
    #[error("failed to read the log")]
    Store(#[from] StoreError),
}

/// The reason that a run ends early.
#[derive(Debug)]
pub(super) enum Interrupt {
    /// A stop was requested.
    Stopped,
    /// The replay failed.
    Error(ReplayError),
}

impl From<ReplayError> for Interrupt {
    fn from(error: ReplayError) -> Self {
        Self::Error(error)
    }
}

impl From<StoreError> for Interrupt {
    fn from(error: StoreError) -> Self {
        Self::Error(ReplayError::Store(error))
    }
}
