//! Errors from consumers and their handlers.

use std::fmt;

use crate::{
    db::{StoreError, is_permission_denied},
    event::BoxError,
    transport::SourceError,
};

/// A permanent error that ended [`Consumer::run`](crate::Consumer::run). Temporary errors are retried instead.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeError {
    /// The consumer's tables cannot be read or written at startup, or have another schema version.
    #[error("failed to access the inbox tables{}", remedy(.0))]
    Tables(#[source] StoreError),
    /// The connection pool was closed. Unfinished deliveries were not acknowledged.
    #[error("the consumer's connection pool was closed; stop the consumer with `run_until` before closing the pool")]
    Closed(#[source] StoreError),
    /// The configuration is invalid. The source was not read.
    #[error("invalid consumer configuration: {0}")]
    InvalidConfig(String),
    /// The source failed permanently.
    #[error("failed to read from the event source")]
    Source(#[from] SourceError),
}

/// Suggests adding the migrations unless the cause names its own remedy.
fn remedy(error: &StoreError) -> &'static str {
    if matches!(error, StoreError::SchemaVersion { .. }) || error.database_error().is_some_and(is_permission_denied) {
        ""
    } else {
        "; add `outbox_runtime::inbox_migrations()` (or `migrations()`) to your `Migrator` and run it"
    }
}

/// An error returned by a handler. Any error or string converts into it with `?` or `.into()`.
///
/// The consumer rolls back the handler's changes, parks the event with the error message and retries it later.
///
/// ```
/// use outbox_runtime::HandlerError;
///
/// fn parse_amount(text: &str) -> Result<i64, HandlerError> {
///     let cents: i64 = text.parse()?;
///     if cents < 0 {
///         return Err("amount is negative".into());
///     }
///     Ok(cents)
/// }
/// assert_eq!(parse_amount("-1").unwrap_err().to_string(), "amount is negative");
/// ```
// This must be a newtype. With the trait object lifetime of `BoxError` in a handler closure's output, the compiler
// cannot prove that `async move { consumer.run(source).await }` is `Send`.
pub struct HandlerError(BoxError);

impl<E: Into<BoxError>> From<E> for HandlerError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl HandlerError {
    /// Returns the wrapped error.
    pub fn into_inner(self) -> BoxError {
        self.0
    }
}

impl fmt::Display for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Debug for HandlerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
