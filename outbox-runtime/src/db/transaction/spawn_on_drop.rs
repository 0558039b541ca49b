//! Protects driver operations that are not cancel safe.

use std::{
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use tokio::runtime::Handle;

use crate::task::spawn_on;

/// A future that continues in a new task if it is dropped before completion.
///
/// Spawning it up front would add two task switches to every operation.
pub(crate) struct SpawnOnDrop<T: Send + 'static> {
    future: Option<BoxFuture<'static, T>>,
    runtime: Option<Handle>,
}

impl<T: Send + 'static> SpawnOnDrop<T> {
    pub(crate) fn new(future: impl Future<Output = T> + Send + 'static) -> Self {
        Self::from_boxed(future.boxed())
    }

    pub(crate) fn from_boxed(future: BoxFuture<'static, T>) -> Self {
        Self { future: Some(future), runtime: Handle::try_current().ok() }
    }

    /// Removes the future unless it has completed.
    pub(crate) fn take(&mut self) -> Option<BoxFuture<'static, T>> {
        self.future.take()
    }

    /// Spawns `task` on the runtime that created this future, which may be dropped outside it.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(runtime) = &self.runtime {
            spawn_on(runtime, task);
        }
    }
}

impl<T: Send + 'static> Future for SpawnOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        // Take the future out, so that `drop` does not spawn it after a panic.
        let Some(mut future) = self.future.take() else { return Poll::Pending };
        let polled = future.as_mut().poll(context);
        if polled.is_pending() {
            self.future = Some(future);
        }
        polled
    }
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let Some(future) = self.take() {
            self.spawn(future.map(drop));
        }
    }
}
