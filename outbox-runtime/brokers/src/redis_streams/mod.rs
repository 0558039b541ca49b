//! The Redis Streams adapter.

mod keys;
mod publisher;
mod reader;
mod source;
mod transport;

pub use publisher::RedisPublisher;
pub use source::RedisSource;
pub use transport::RedisTransport;
