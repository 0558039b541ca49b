//! The Redis Streams adapter.

mod keys;
mod publisher;
mod reader;
mod source;

pub use publisher::RedisPublisher;
pub use source::RedisSource;
