//! Background tasks that start on first use.

use std::{
    sync::{Mutex, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::{
    db::{StoreError, with_timeout},
    telemetry::quiet,
};

/// Keeps an unresponsive connection from stopping a task.
const QUERY_TIMEOUT: Duration = Duration::from_secs(15);

/// The inbound channel of a task. Dropping it closes the channel.
#[derive(Debug)]
pub(super) struct LazyTask<T>(Mutex<Option<UnboundedSender<T>>>);

impl<T> LazyTask<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::new(None))
    }

    /// Sends `message`, after spawning the task unless it is running. Drops it if the runtime is shutting down.
    pub(super) fn send(&self, message: T, start: impl FnOnce(UnboundedReceiver<T>) -> BoxFuture<'static, ()>) {
        let mut slot = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let sender = slot.take().filter(|sender| !sender.is_closed()).unwrap_or_else(|| {
            let (sender, receiver) = unbounded_channel();
            tokio::spawn(start(receiver));
            sender
        });
        let _ = slot.insert(sender).send(message);
    }
}

/// Runs a background query with a timeout, and without logging its statements.
pub(super) async fn run_query<T>(query: BoxFuture<'_, Result<T, StoreError>>) -> Result<T, StoreError> {
    with_timeout(QUERY_TIMEOUT, quiet(query)).await
}
