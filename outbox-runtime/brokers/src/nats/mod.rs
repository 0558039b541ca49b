//! The NATS JetStream adapter.

mod connection;
mod history;
mod identity;
mod members;
mod publisher;
mod source;
mod stream;
mod transport;

pub use connection::connect_nats;
pub use publisher::NatsPublisher;
pub use source::NatsSource;
pub use transport::NatsTransport;
