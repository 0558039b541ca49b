//! Why a consumer's run ended, and why a source could not be read.

use std::fmt;

use crate::{
    db::{StoreError, is_permission_denied},
    event::BoxError,
    transport::SourceError,
};

/// Why [`Consumer::run`](crate::Consumer::run) ended: only for what no wait can mend.
///
/// ```
/// use outbox_runtime::{ConsumeError, SourceError};
///
/// let error = ConsumeError::from(SourceError::broken("the subscription was deleted"));
/// assert!(error.to_string().contains("source"));
/// ```
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumeError {
    /// The consumer's tables cannot be read or written at startup, or have another schema version.
    #[error("the consumer's tables cannot be used{}", remedy(.0))]
    Tables(#[source] StoreError),
    /// The connection pool was closed. Nothing that was in work has been acknowledged.
    #[error("the database connection was closed while the consumer ran: stop the consumer with `run_until` first")]
    Closed(#[source] StoreError),
    /// A setting breaks a promise. Nothing was taken from the source.
    #[error("the consumer was not started: {0}")]
    Setting(String),
    /// The source is broken for good.
    #[error("the source is broken")]
    Source(#[from] SourceError),
}

/// Suggests adding the migrations unless the cause names its own remedy.
fn remedy(error: &StoreError) -> &'static str {
    if matches!(error, StoreError::SchemaVersion { .. }) || error.database_error().is_some_and(is_permission_denied) {
        ""
    } else {
        ": add `outbox_runtime::inbox_migrations()` (or `migrations()`) to your `Migrator` and run it"
    }
}

/// What a handler returns when it fails: any error, or a text, by `?` or `.into()`.
///
/// The event is rolled back, parked with this error's text and tried again later.
///
/// ```
/// use outbox_runtime::HandlerError;
///
/// fn check(cents: i64) -> Result<(), HandlerError> {
///     if cents < 0 {
///         return Err("a negative amount".into());
///     }
///     let _: i32 = cents.to_string().parse()?;
///     Ok(())
/// }
/// assert_eq!(check(-1).unwrap_err().to_string(), "a negative amount");
/// ```
// A type of its own, and not `BoxError`: with the lifetime of a trait object in its output, the future of a handler
// closure could not be shown to be `Send` inside `tokio::spawn(async move { consumer.run(…).await })`.
pub struct HandlerError(BoxError);

impl<E: Into<BoxError>> From<E> for HandlerError {
    fn from(error: E) -> Self {
        Self(error.into())
    }
}

impl HandlerError {
    /// The error itself.
    ///
    /// ```
    /// let error = outbox_runtime::HandlerError::from("no such order").into_inner();
    /// assert!(error.source().is_none());
    /// ```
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
