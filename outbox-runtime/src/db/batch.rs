//! Answers requests of one type that reach a pool at about the same time with one statement.
//!
//! A batch closes before its statement is sent, so each reply is as fresh as that of the caller's own statement. It
//! runs in its own task, because any caller can be cancelled. If it fails, each caller runs its own statement. That
//! reports the error, and keeps one bad request from affecting the others.

use std::{
    iter,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use sea_orm::DatabaseConnection;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};

use super::{context::PoolContext, deadline::with_deadlines, error::StoreError};
use crate::telemetry::{chain, without_logging};

/// How long a batch accepts requests.
const WINDOW: Duration = Duration::from_millis(15);
/// Keeps a statement within every database's limit on parameters.
const MAX_REQUESTS: usize = 256;

/// A reply for each request, in order. `None` makes that caller run its own statement.
pub(crate) type Replies<'a, T> = BoxFuture<'a, Result<Vec<Option<T>>, StoreError>>;

/// An operation that is safe to repeat.
pub(crate) trait Request: Sized + Send + Sync + 'static {
    type Reply: Send + 'static;

    /// Answers one or more requests.
    fn run<'a>(db: &'a DatabaseConnection, requests: &'a [Self]) -> Replies<'a, Self::Reply>;
}

type Item<R> = (R, oneshot::Sender<Option<<R as Request>::Reply>>);

/// The part of a pool's context for one type of request. The task of a batch owns it until the batch closes.
struct RequestBatcher<R: Request> {
    latest: Mutex<Option<OpenBatch<R>>>,
    _pool: DatabaseConnection,
}

struct OpenBatch<R: Request> {
    closes_at: Instant,
    sender: mpsc::Sender<Item<R>>,
}

/// Returns the reply to `request`, or `None` if the caller must run its own statement.
pub(crate) async fn submit<R: Request>(db: &DatabaseConnection, request: R) -> Option<R::Reply> {
    let (caller, reply) = oneshot::channel();
    open::<R>(db).try_send((request, caller)).ok()?;
    reply.await.ok().flatten()
}

/// Returns the open batch of this type and pool, or starts one.
fn open<R: Request>(db: &DatabaseConnection) -> mpsc::Sender<Item<R>> {
    let batcher =
        PoolContext::of(db).get_or_create(|| RequestBatcher::<R> { latest: Mutex::new(None), _pool: db.clone() });
    let mut latest = batcher.latest.lock().unwrap_or_else(PoisonError::into_inner);
    let now = Instant::now();
    if let Some(batch) = latest.as_ref().filter(|batch| now < batch.closes_at) {
        return batch.sender.clone();
    }
    let (sender, items) = mpsc::channel::<Item<R>>(MAX_REQUESTS);
    let closes_at = now + WINDOW;
    *latest = Some(OpenBatch { closes_at, sender: sender.clone() });
    drop(latest);
    crate::task::spawn(with_deadlines(without_logging(answer::<R>(db.clone(), batcher, items, closes_at))));
    sender
}

async fn answer<R: Request>(
    db: DatabaseConnection,
    batcher: Arc<RequestBatcher<R>>,
    mut items: mpsc::Receiver<Item<R>>,
    closes_at: Instant,
) {
    sleep_until(closes_at).await;
    items.close();
    drop(batcher);
    let (mut requests, mut callers) = (Vec::new(), Vec::new());
    while let Some((request, caller)) = items.recv().await {
        if !caller.is_closed() {
            requests.push(request);
            callers.push(caller);
        }
    }
    if requests.is_empty() {
        return;
    }
    let replies = R::run(&db, &requests).await.unwrap_or_else(|error| {
        tracing::debug!(error = chain(&error), "shared statement failed; running its requests separately");
        Vec::new()
    });
    for (caller, reply) in iter::zip(callers, replies) {
        let _ = caller.send(reply);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use tokio::time::sleep;

    use super::*;

    /// Replies with the size of its batch.
    struct Count;

    impl Request for Count {
        type Reply = usize;

        fn run<'a>(_: &'a DatabaseConnection, requests: &'a [Self]) -> Replies<'a, usize> {
            Box::pin(async move {
                sleep(WINDOW * 10).await;
                Ok(vec![Some(requests.len()); requests.len()])
            })
        }
    }

    #[tokio::test]
    async fn batch_outlives_its_first_caller_and_excludes_late_requests() {
        let db = DatabaseConnection::default();
        assert_eq!(submit(&db, Count).now_or_never(), None);
        let late = sleep(WINDOW * 2).then(|()| submit(&db, Count));
        assert_eq!(tokio::join!(submit(&db, Count), submit(&db, Count), late), (Some(2), Some(2), Some(1)));
    }
}
