//! The Redis Streams adapter.

mod connection;
mod keys;
mod publisher;
mod reader;
mod source;
mod transport;

pub use connection::RedisConnector;
pub use publisher::RedisPublisher;
pub use source::RedisSource;
pub use transport::RedisTransport;
