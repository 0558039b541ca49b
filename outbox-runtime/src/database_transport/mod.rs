//! The database transport. Its public types are exported from `transport`, which cannot depend on a database.
//!
//! The clones of a transport share one background task, the `reader`. It publishes pending events to the feed, reads
//! each `page` once for all sources, and stores their cursors. A `buffer` connects it to each source. A `tail`
//! gets the same pages for live streams.

pub(crate) mod buffer;
mod error;
mod handle;
pub(crate) mod options;
pub(crate) mod page;
mod reader;
mod source;
pub(crate) mod subscribe;
pub(crate) mod subscriber;
pub(crate) mod tail;

pub use handle::DatabaseTransport;
pub use source::DatabaseSource;
