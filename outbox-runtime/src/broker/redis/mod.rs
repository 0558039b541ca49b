//! The Redis Streams adapter.

mod publisher;
mod reader;
mod source;

pub use publisher::RedisPublisher;
pub use source::RedisSource;
