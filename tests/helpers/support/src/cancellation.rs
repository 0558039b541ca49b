//! Cancels a future at a chosen await point, as a timeout or client disconnect would.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
};

/// Polls `future` at most `polls` times, then drops it. With `linger`, the drop is delayed until the next wakeup.
pub async fn drop_after<F: Future>(polls: usize, linger: bool, future: F) -> Option<F::Output> {
    let mut future = pin!(future);
    let mut remaining = polls;
    poll_fn(move |cx| {
        if remaining == 0 {
            return Poll::Ready(None);
        }
        remaining -= 1;
        match future.as_mut().poll(cx) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending if remaining == 0 && !linger => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        }
    })
    .await
}
