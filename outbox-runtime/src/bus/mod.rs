//! The database transport. Its public types are exported from `transport`, which cannot depend on a database.
//!
//! The clones of a bus share two background tasks. The `writer` combines concurrent publishes into one statement. The
//! `reader` does the queries of all sources, and exchanges events and acknowledgements with each through a `feed`.

mod error;
mod feed;
mod handle;
mod reader;
mod source;
mod subscribe;
mod task;
mod writer;

pub use error::DatabaseBusError;
pub use handle::DatabaseBus;
pub use source::DatabaseSource;
