//! The error of the helpers that deliver events.

use uuid::Uuid;

use crate::{
    consumer::{ConsumerError, RebuildError},
    db::StoreError,
    event::BoxError,
};

/// An error returned by [`deliver_pending`](super::deliver_pending) or [`check_rebuild`](super::check_rebuild).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TestError {
    /// A handler or effect failed, or the event could not be decoded or is parked.
    #[error("consumer `{consumer}` did not apply event `{event_type}` ({event_id})")]
    #[non_exhaustive]
    Event {
        /// The consumer's name.
        consumer: String,
        /// The event's type.
        event_type: String,
        /// The event's ID.
        event_id: Uuid,
        /// The handler's error, or another reason.
        #[source]
        source: BoxError,
    },
    /// A rebuild has changed a table. Rows are formatted as `column = value, …`.
    #[error(
        "the rebuild has changed `{table}` from {only_live:?} to {only_rebuilt:?}; make the handlers deterministic, \
         and let the reset clear all their rows"
    )]
    #[non_exhaustive]
    Mismatch {
        /// The first table that differs.
        table: String,
        /// The rows that existed only before the rebuild.
        only_live: Vec<String>,
        /// The rows that existed only after it, including additional copies of a row.
        only_rebuilt: Vec<String>,
    },
    /// A consumer could not start.
    #[error(transparent)]
    Consumer(#[from] ConsumerError),
    /// A rebuild failed.
    #[error(transparent)]
    Rebuild(#[from] RebuildError),
    /// A table could not be read or updated.
    #[error(transparent)]
    Store(#[from] StoreError),
}
