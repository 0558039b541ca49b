//! Spawns boxed futures. Tokio compiles about 50 functions for each type of future that it spawns, so tasks with the
//! same output should have the same type.

use futures_util::FutureExt as _;
use tokio::{runtime::Handle, task::JoinHandle};

/// Like [`tokio::spawn`].
pub(crate) fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(future.boxed())
}

/// Spawns a detached task on `runtime`.
pub(crate) fn spawn_on(runtime: &Handle, future: impl Future<Output = ()> + Send + 'static) {
    runtime.spawn(future.boxed());
}
