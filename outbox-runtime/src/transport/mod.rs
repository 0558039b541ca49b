//! The interfaces that broker adapters implement: [`Publisher`] for relays, [`Source`] for consumers, and
//! [`Transport`] to create both for a service.

// The `transport` feature compiles this module without a database, so its code may import only `clock`, `sort` and
// `event`, unless it requires `_database`.

#[cfg(feature = "_database")]
pub(crate) mod assignment;
#[cfg(feature = "_database")]
mod boxed;
mod decode;
mod destination;
mod error;
mod factory;
mod publisher;
mod source;
#[cfg(all(feature = "_database", feature = "relay"))]
mod timeout;

#[cfg(feature = "_database")]
pub(crate) use boxed::{BoxSource, BoxTransport};
pub use decode::decode_message;
pub use destination::Destination;
pub use error::{PublishError, SourceError};
pub use factory::Transport;
pub use publisher::{BoxPublisher, Publisher};
#[cfg(feature = "_database")]
pub(crate) use source::{AckFuture, Acknowledger, Subscription};
pub use source::{ConsumerInfo, Incoming, Lag, LagFuture, Source, StartFrom};
#[cfg(all(feature = "_database", feature = "relay"))]
pub(crate) use timeout::publish_with_timeout;

#[cfg(feature = "_database")]
pub use crate::database_transport::{DatabaseSource, DatabaseTransport};
