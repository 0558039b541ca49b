//! Protects callers from publishers that hang or panic.

use std::{any::Any, panic::AssertUnwindSafe, time::Duration};

use futures_util::FutureExt as _;

use super::error::PublishError;

/// The number of acknowledged events and the error that stopped the batch, if any.
type BatchResult = (usize, Result<(), PublishError>);

/// Awaits `publish`, converting a timeout to [`PublishError::Unavailable`] and a panic to a retryable rejection. In
/// both cases no event counts as acknowledged.
///
/// Call the publisher inside an `async` block, because it may panic before it returns its future.
pub(crate) async fn publish_with_timeout(timeout: Duration, publish: impl Future<Output = BatchResult>) -> BatchResult {
    match tokio::time::timeout(timeout, AssertUnwindSafe(publish).catch_unwind()).await {
        Ok(Ok(result)) => result,
        Ok(Err(panic)) => (0, Err(panic_error(&*panic))),
        Err(_) => (0, Err(PublishError::unavailable(format!("no acknowledgement within {} ms", timeout.as_millis())))),
    }
}

fn panic_error(payload: &(dyn Any + Send)) -> PublishError {
    let message = payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(|s| &**s));
    PublishError::rejected_retryable(format!("the publisher panicked: {}", message.unwrap_or("no message")))
}
