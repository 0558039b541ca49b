//! The NATS JetStream adapter.

mod publisher;
mod source;

pub use publisher::NatsPublisher;
pub use source::NatsSource;
