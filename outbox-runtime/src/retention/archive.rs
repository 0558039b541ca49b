//! The hook that stores events elsewhere before cleanup deletes them.

use std::{fmt, panic::AssertUnwindSafe, sync::Arc};

use futures_util::future::{BoxFuture, FutureExt as _};

use crate::{event::BoxError, store::cleanup::archive::ArchivedEvent};

/// Stores events before cleanup deletes them from the log.
///
/// Events are archived at least once: if the process stops before it deletes a batch, a later pass archives those
/// events again. Deduplicate by [`ArchivedEvent::event_id`].
///
/// ```
/// use outbox_runtime::{
///     BoxError,
///     retention::{ArchiveSink, ArchivedEvent},
/// };
///
/// struct JsonLines(tokio::sync::Mutex<std::fs::File>);
///
/// impl ArchiveSink for JsonLines {
///     async fn archive(&self, batch: &[ArchivedEvent]) -> Result<(), BoxError> {
///         use std::io::Write;
///         let mut file = self.0.lock().await;
///         for event in batch {
///             writeln!(file, "{}", serde_json::to_string(event)?)?;
///         }
///         Ok(file.sync_data()?)
///     }
/// }
/// ```
pub trait ArchiveSink: Send + Sync + 'static {
    /// Stores a non-empty batch of events, ordered oldest first. Return `Ok` only once the whole batch is durable.
    ///
    /// There is no timeout; the cleanup lease is renewed during the call. The future is dropped on shutdown, or if
    /// the lease cannot be renewed.
    ///
    /// # Errors
    /// An error or panic ends the pass without deleting the batch. The next pass retries it.
    fn archive(&self, batch: &[ArchivedEvent]) -> impl Future<Output = Result<(), BoxError>> + Send;
}

/// The dyn-compatible form of [`ArchiveSink`].
trait DynSink: Send + Sync {
    fn archive_boxed<'a>(&'a self, batch: &'a [ArchivedEvent]) -> BoxFuture<'a, Result<(), BoxError>>;
}

impl<S: ArchiveSink> DynSink for S {
    fn archive_boxed<'a>(&'a self, batch: &'a [ArchivedEvent]) -> BoxFuture<'a, Result<(), BoxError>> {
        self.archive(batch).boxed()
    }
}

/// A type-erased, cloneable [`ArchiveSink`].
#[derive(Clone)]
pub(crate) struct SharedSink(Arc<dyn DynSink>);

impl SharedSink {
    pub(crate) fn new(sink: impl ArchiveSink) -> Self {
        Self(Arc::new(sink))
    }

    /// Archives `batch`, converting a panic into an error.
    pub(super) async fn archive(&self, batch: &[ArchivedEvent]) -> Result<(), BoxError> {
        // The async block also covers a sink that panics before it returns its future.
        let result = AssertUnwindSafe(async { self.0.archive_boxed(batch).await }).catch_unwind().await;
        result.unwrap_or_else(|_| Err("the archive sink panicked".into()))
    }
}

impl fmt::Debug for SharedSink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ArchiveSink")
    }
}
