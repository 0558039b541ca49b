//! The Kafka adapter.

mod offsets;
mod publisher;
mod source;

pub use publisher::KafkaPublisher;
pub use source::KafkaSource;
