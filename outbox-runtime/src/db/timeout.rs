//! Client-side timeouts for database operations.

use std::time::Duration;

use super::error::StoreError;

/// Cancels `future` and returns [`StoreError::TimedOut`] if it does not complete within `limit`.
///
/// The database may still execute a statement that was already sent.
pub(crate) async fn with_timeout<T>(
    limit: Duration,
    future: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    tokio::time::timeout(limit, future).await.unwrap_or(Err(StoreError::TimedOut(limit)))
}
