//! The database transport's error type.

use crate::{db::StoreError, event::excerpt, transport::SourceError};

/// An error of the [database transport](crate::transport::DatabaseTransport). Usually the cause of a
/// [`PublishError`](crate::transport::PublishError) or a [`SourceError`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum DatabaseTransportError {
    /// An event was replayed, but no consumer has ever subscribed.
    #[error("the database transport has no subscriptions")]
    NoSubscriptions,
    /// A published event is not the replay of an event in this outbox's log.
    #[error("the database transport only accepts replays of its own log; it needs no relay")]
    NotReplay,

    /// The consumer's name is empty or too long, or contains U+0000.
    #[error("invalid consumer name {:?}; use 1 to 255 characters other than U+0000", excerpt(.0))]
    InvalidName(String),
    /// The subscription belongs to a consumer with the same name and another inbox.
    #[error(
        "subscription `{0}` belongs to a consumer with another database; rename this consumer, or remove the \
         subscription if that database no longer exists"
    )]
    OtherInbox(String),
    /// The outbox is published to a broker, so a subscription would miss events. Contains the evidence and its remedy.
    #[error("cannot subscribe: {0}")]
    OtherTransport(String),
    /// The subscription was removed while its consumer was running.
    #[error("the subscription of consumer `{0}` was removed; restart the consumer to subscribe again")]
    Unsubscribed(String),
    /// The source was read before `connect` or after `disconnect`, or the runtime of its task has shut down.
    #[error("the source is not connected; call `Source::connect` first, and forward it in a wrapper")]
    NotConnected,
    /// The consumer would treat the database transport as a broker.
    #[error("a wrapper of `DatabaseSource` must forward `Source::database`")]
    HiddenDatabase,
    /// A setting of the database could reorder or truncate the feed.
    #[error(transparent)]
    Setting(StoreError),
    /// A database operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<DatabaseTransportError> for SourceError {
    fn from(error: DatabaseTransportError) -> Self {
        match &error {
            DatabaseTransportError::Store(cause) if !is_permanent(cause) => Self::unavailable(error),
            _ => Self::fatal(error),
        }
    }
}

pub(super) fn is_permanent(error: &StoreError) -> bool {
    error.is_closed()
        || matches!(
            error,
            StoreError::NotMigrated
                | StoreError::SchemaVersion { .. }
                | StoreError::Tables { .. }
                | StoreError::Backend(_)
        )
}
