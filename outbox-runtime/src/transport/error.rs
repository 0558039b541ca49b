//! What a publisher answers when there is no acknowledgement.

use std::time::Duration;

use crate::event::BoxError;

/// Why an event was not acknowledged.
///
/// ```
/// use outbox_runtime::PublishError;
///
/// let error = PublishError::unavailable("connection refused");
/// assert!(matches!(error, PublishError::Unavailable { .. }));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The broker, the connection, a permission or the destination is missing: every event would fare the same.
    #[error("the broker is unavailable")]
    Unavailable {
        /// When to try again, if the broker has said so; else the relay's back-off does.
        retry_after: Option<Duration>,
        /// What the client said.
        #[source]
        source: BoxError,
    },
    /// The broker refuses this event.
    #[error("the broker refused the event")]
    Rejected {
        /// A later try may succeed.
        retryable: bool,
        /// When to try again, if the broker has said so; else the relay's retry policy does.
        retry_after: Option<Duration>,
        /// What the client said.
        #[source]
        source: BoxError,
    },
}

impl PublishError {
    /// Not the event's fault.
    pub fn unavailable(source: impl Into<BoxError>) -> Self {
        Self::Unavailable { retry_after: None, source: source.into() }
    }

    /// The event's fault, for good.
    pub fn rejected(source: impl Into<BoxError>) -> Self {
        Self::Rejected { retryable: false, retry_after: None, source: source.into() }
    }

    /// The event's fault, but a later try may succeed.
    pub fn rejected_retryable(source: impl Into<BoxError>) -> Self {
        Self::Rejected { retryable: true, retry_after: None, source: source.into() }
    }

    /// The same with a time to try again. For a rejection that may be taken back: a day at most, and the number of attempts stays
    /// limited. For an outage: not before, an hour at most.
    ///
    /// ```
    /// use std::time::Duration;
    /// use outbox_runtime::PublishError;
    ///
    /// let _error = PublishError::rejected_retryable("quota").after(Duration::from_secs(60));
    /// ```
    pub fn after(self, wait: Duration) -> Self {
        match self {
            Self::Rejected { retryable: true, source, .. } => {
                Self::Rejected { retryable: true, retry_after: Some(wait), source }
            }
            Self::Unavailable { source, .. } => Self::Unavailable { retry_after: Some(wait), source },
            other => other,
        }
    }
}

/// Why a source could not be read, or a delivery not be acknowledged.
///
/// ```
/// use outbox_runtime::SourceError;
///
/// let error = SourceError::unavailable("connection refused");
/// assert!(matches!(error, SourceError::Unavailable { .. }));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The broker cannot be reached for now: the consumer asks again after a while.
    #[error("the source cannot be reached for now")]
    Unavailable {
        /// What the client said.
        #[source]
        source: BoxError,
    },
    /// No wait will mend it, for example a subscription that does not exist: the run ends.
    #[error("the source is broken and waiting will not mend it: see the cause")]
    Broken {
        /// What the client said.
        #[source]
        source: BoxError,
    },
}

impl SourceError {
    /// Asking again may help.
    pub fn unavailable(source: impl Into<BoxError>) -> Self {
        Self::Unavailable { source: source.into() }
    }

    /// Asking again will not help.
    pub fn broken(source: impl Into<BoxError>) -> Self {
        Self::Broken { source: source.into() }
    }
}
