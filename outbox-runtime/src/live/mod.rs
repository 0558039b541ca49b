//! Streams of committed events that every replica receives, for browsers and caches in memory. See [`Live`].

// The reader of the database transport passes each page of the feed to an `inlet`, which adds the events to the queues
// of the `hub`. Each `topic` has one queue, in which each `watcher` has a position. A `stream` decodes the events of
// its watcher, in the task of the application.

mod handle;
mod hub;
mod inlet;
mod stream;
mod topic;
mod watcher;

pub use handle::{Live, Watch};
pub(crate) use inlet::Inlet;
pub use stream::{LiveStream, Watched};
