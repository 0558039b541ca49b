//! The future of a consumer, with the handles that a service needs to supervise it.

use std::{
    fmt,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::status::ConsumerStatus;
use crate::telemetry::Health;

/// The future returned by [`Consumer::run`](crate::Consumer::run).
///
/// Await it, spawn it, or pass it to [`ServiceBuilder::consumer`](crate::ServiceBuilder::consumer).
#[must_use = "a consumer does nothing until it is awaited, spawned or added to a `Service`"]
pub struct ConsumerFuture<F> {
    control: ConsumerControl,
    future: Pin<Box<F>>,
}

impl<F> ConsumerFuture<F> {
    /// Wraps `future`, which must shut down when `shutdown` is cancelled.
    pub(super) fn new(
        name: Arc<str>,
        status: watch::Receiver<ConsumerStatus>,
        shutdown: CancellationToken,
        future: F,
    ) -> Self {
        Self { control: ConsumerControl { name, status, shutdown }, future: Box::pin(future) }
    }

    pub(crate) fn control(&self) -> ConsumerControl {
        self.control.clone()
    }
}

impl<F: Future> Future for ConsumerFuture<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        self.future.as_mut().poll(context)
    }
}

impl<F> fmt::Debug for ConsumerFuture<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerFuture").field("name", &self.control.name).finish_non_exhaustive()
    }
}

/// Observes and stops a consumer from another task.
#[derive(Clone, Debug)]
pub(crate) struct ConsumerControl {
    name: Arc<str>,
    status: watch::Receiver<ConsumerStatus>,
    shutdown: CancellationToken,
}

impl ConsumerControl {
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn health(&self) -> Health {
        self.status.borrow().health()
    }

    /// Waits for the startup checks. Returns `false` if the consumer has ended.
    pub(crate) async fn wait_for_startup(&mut self) -> bool {
        self.status.wait_for(|status| status.running || status.ended).await.is_ok_and(|status| status.running)
    }

    /// Waits until the source has connected. Never completes if the consumer ends first.
    pub(crate) async fn wait_for_source(&mut self) {
        let is_connected = self.status.wait_for(|status| status.source_connected).await.is_ok();
        if !is_connected {
            std::future::pending::<()>().await;
        }
    }

    /// Starts a graceful shutdown.
    pub(crate) fn stop(&self) {
        self.shutdown.cancel();
    }
}
