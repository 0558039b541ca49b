//! Work that goes on where it was when somebody who waits for it is dropped and asks again.

use std::fmt;

use futures_util::future::{BoxFuture, FutureExt as _};

/// At most one piece of work.
pub(super) struct ResumableFuture<T>(Option<BoxFuture<'static, T>>);

impl<T> Default for ResumableFuture<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T> ResumableFuture<T> {
    /// Waits for the work that was begun, or begins it.
    pub(super) async fn end<W>(&mut self, begin: impl FnOnce() -> W) -> T
    where
        W: Future<Output = T> + Send + 'static,
    {
        let done = self.0.get_or_insert_with(|| begin().boxed()).await;
        self.0 = None;
        done
    }
}

impl<T> fmt::Debug for ResumableFuture<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ResumableFuture").field(&self.0.is_some()).finish()
    }
}
