//! The interfaces that broker adapters implement: [`Publisher`] for relays and [`Source`] for consumers.

mod error;
mod publisher;
mod router;
mod source;
mod timeout;

pub use error::{PublishError, SourceError};
pub use publisher::{BoxPublisher, Publisher};
pub use router::Router;
pub use source::{AckFuture, Acknowledge, ConsumerInfo, Incoming, Source};
pub(crate) use timeout::publish_with_timeout;
