//! Cancel safety for operations that must not be interrupted.

use std::fmt;

use futures_util::future::{BoxFuture, FutureExt as _};

/// Stores a future so that it survives cancellation of the call that awaits it.
pub(super) struct ResumableFuture<T>(Option<BoxFuture<'static, T>>);

impl<T> Default for ResumableFuture<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> ResumableFuture<T> {
    /// Awaits the future left by a cancelled call, or a new one from `start` if there is none.
    pub(super) async fn resume_or_start<F>(&mut self, start: impl FnOnce() -> F) -> T
    where
        F: Future<Output = T> + Send + 'static,
    {
        let output = self.0.get_or_insert_with(|| start().boxed()).await;
        self.0 = None;
        output
    }
}

impl<T> fmt::Debug for ResumableFuture<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ResumableFuture").field(&self.0.is_some()).finish()
    }
}
