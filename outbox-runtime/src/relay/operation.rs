//! What the database is asked while the relay goes on.

use std::time::Duration;

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::task::JoinSet;

use super::wake;
use crate::db::StoreError;

/// At most one of its kind at a time.
pub(super) type Operation<T> = Option<BoxFuture<'static, T>>;

/// What the database answers within `limit`.
pub(super) async fn in_time<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, StoreError>>,
) -> Result<T, StoreError> {
    wake::within(limit, work).await.unwrap_or(Err(StoreError::TimedOut(limit)))
}

/// Fewer events are sent in less time than it takes to wake another thread.
const MANY: usize = 64;

/// Whether the relay's own task has so much to send that reads and markings are better run beside it.
pub(super) fn is_busy(known: usize) -> bool {
    known >= MANY
}

/// Runs beside the relay's own task if that is busy with what is sent while this waits, or decodes what was read. Dropped, it
/// ends where it waits next.
pub(super) fn aside<T: Send + 'static>(
    is_busy: bool,
    work: impl Future<Output = T> + Send + 'static,
) -> BoxFuture<'static, T> {
    if !is_busy {
        return work.boxed();
    }
    let mut tasks = JoinSet::new();
    tasks.spawn(work);
    let outcome = async move {
        match tasks.join_next().await {
            Some(Ok(outcome)) => outcome,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shut down, and this with it.
            _ => std::future::pending().await,
        }
    };
    outcome.boxed()
}

/// Waits for an operation, for ever if there is none. May be dropped and called again.
pub(super) async fn outcome<T>(operation: &mut Operation<T>) -> T {
    match operation {
        Some(running) => {
            let outcome = running.await;
            *operation = None;
            outcome
        }
        None => std::future::pending().await,
    }
}
