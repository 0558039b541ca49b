//! Limits the duration of a publish.

use std::{any::Any, panic::AssertUnwindSafe, time::Duration};

use futures_util::FutureExt as _;

use super::PublishError;

pub(crate) type Answer = (usize, Result<(), PublishError>);

/// `publishing` makes the call itself: a publisher may panic before it gives a future.
pub(crate) async fn publish_with_timeout(limit: Duration, publishing: impl Future<Output = Answer>) -> Answer {
    // A panic is this event's failure, not the end of the relay.
    match tokio::time::timeout(limit, AssertUnwindSafe(publishing).catch_unwind()).await.ok() {
        Some(Ok(answer)) => answer,
        Some(Err(panic)) => (0, Err(panicked(&*panic))),
        None => {
            let text = format!("no acknowledgement within {} ms", limit.as_millis());
            (0, Err(PublishError::unavailable(text)))
        }
    }
}

/// What a publisher said when it panicked.
fn panicked(payload: &(dyn Any + Send)) -> PublishError {
    let text = payload.downcast_ref::<&str>().copied().or_else(|| payload.downcast_ref::<String>().map(|s| &**s));
    PublishError::rejected_retryable(format!("the publisher panicked: {}", text.unwrap_or("no message")))
}
