//! The database transport's error type.

use crate::{db::StoreError, transport::SourceError};

/// An error of the [database transport](crate::transport::DatabaseBus). Usually the cause of a
/// [`PublishError`](crate::transport::PublishError) or a [`SourceError`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseBusError {
    /// No consumer has subscribed, so events stay in the outbox.
    #[error("the database transport has no subscriptions; events wait until a consumer starts")]
    NoSubscriptions,
    /// The consumer's name is empty or too long, or contains U+0000.
    #[error("invalid consumer name {0:?}; use 1 to 255 characters other than U+0000")]
    InvalidName(String),
    /// The subscription belongs to a consumer with the same name and another inbox.
    #[error(
        "subscription `{0}` belongs to a consumer with another database; rename this consumer, or remove the \
         subscription if that database no longer exists"
    )]
    OtherInbox(String),
    /// The named relay or Debezium slot publishes the outbox to a broker, so a subscription would miss events.
    #[error(
        "cannot subscribe: `{0}` publishes this outbox to a broker; if it is a relay that wraps the database \
         transport, forward `Publisher::routes`"
    )]
    OtherTransport(String),
    /// The subscription was removed while its consumer was running.
    #[error("the subscription of consumer `{0}` was removed")]
    Unsubscribed(String),
    /// The source was read before `connect` or after `disconnect`, or the runtime of its task has shut down.
    #[error("the source is not connected; call `Source::connect` first, and forward it in a wrapper")]
    NotConnected,
    /// A database operation failed.
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl From<DatabaseBusError> for SourceError {
    fn from(error: DatabaseBusError) -> Self {
        match &error {
            DatabaseBusError::Store(cause) if !is_permanent(cause) => Self::unavailable(error),
            _ => Self::fatal(error),
        }
    }
}

pub(super) fn is_permanent(error: &StoreError) -> bool {
    error.is_closed()
        || matches!(error, StoreError::NotMigrated | StoreError::SchemaVersion { .. } | StoreError::Backend(_))
}
