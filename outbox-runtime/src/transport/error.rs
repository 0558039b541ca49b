//! Errors returned by publishers and sources.

use std::time::Duration;

use crate::event::BoxError;

/// An error returned by a [`Publisher`](crate::transport::Publisher). The variant determines how the relay retries.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PublishError {
    /// The failure is not specific to the event: for example a lost connection, a denied permission or a missing
    /// destination. The relay retries indefinitely and does not count the attempt.
    ///
    /// The cause is never redacted, so it must not quote the payload.
    #[error("the broker is unavailable")]
    #[non_exhaustive]
    Unavailable {
        /// The minimum delay before a retry. If `None`, the relay uses only its own backoff.
        retry_after: Option<Duration>,
        /// The underlying error.
        #[source]
        source: BoxError,
    },
    /// The broker rejected this event. Other aggregates are not affected.
    #[error("the broker rejected the event")]
    #[non_exhaustive]
    Rejected {
        /// Whether a retry may succeed.
        retryable: bool,
        /// The minimum delay before a retry. If `None`, the relay uses only its retry policy.
        retry_after: Option<Duration>,
        /// The underlying error.
        #[source]
        source: BoxError,
    },
}

impl PublishError {
    /// Creates an [`Unavailable`](Self::Unavailable) error.
    pub fn unavailable(source: impl Into<BoxError>) -> Self {
        Self::Unavailable { retry_after: None, source: source.into() }
    }

    /// Creates a permanent [`Rejected`](Self::Rejected) error.
    pub fn rejected(source: impl Into<BoxError>) -> Self {
        Self::Rejected { retryable: false, retry_after: None, source: source.into() }
    }

    /// Creates a [`Rejected`](Self::Rejected) error that the relay retries according to its retry policy.
    pub fn rejected_retryable(source: impl Into<BoxError>) -> Self {
        Self::Rejected { retryable: true, retry_after: None, source: source.into() }
    }

    /// Sets the minimum delay before the next attempt.
    ///
    /// For a retryable rejection, the relay caps the delay at one day and still applies its attempt limit. For
    /// [`Unavailable`](Self::Unavailable), the delay is capped at one hour. A permanent rejection is
    /// returned unchanged.
    ///
    /// ```
    /// use std::time::Duration;
    /// use outbox_runtime::transport::PublishError;
    ///
    /// let _error = PublishError::rejected_retryable("quota").retry_after(Duration::from_secs(60));
    /// ```
    pub fn retry_after(self, delay: Duration) -> Self {
        match self {
            Self::Rejected { retryable: true, source, .. } => {
                Self::Rejected { retryable: true, retry_after: Some(delay), source }
            }
            Self::Unavailable { source, .. } => Self::Unavailable { retry_after: Some(delay), source },
            other => other,
        }
    }
}

/// An error while reading from a [`Source`](crate::transport::Source) or acknowledging a delivery.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// A temporary failure. The consumer retries the read with backoff.
    #[error("the source is unavailable")]
    #[non_exhaustive]
    Unavailable {
        /// The underlying error.
        #[source]
        source: BoxError,
    },
    /// A permanent failure, such as a deleted subscription. If a read returns it, the consumer stops.
    #[error("the source failed permanently")]
    #[non_exhaustive]
    Fatal {
        /// The underlying error.
        #[source]
        source: BoxError,
    },
}

impl SourceError {
    /// Creates an [`Unavailable`](Self::Unavailable) error.
    pub fn unavailable(source: impl Into<BoxError>) -> Self {
        Self::Unavailable { source: source.into() }
    }

    /// Creates a [`Fatal`](Self::Fatal) error.
    pub fn fatal(source: impl Into<BoxError>) -> Self {
        Self::Fatal { source: source.into() }
    }
}
