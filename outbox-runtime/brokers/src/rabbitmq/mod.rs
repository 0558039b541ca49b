//! The RabbitMQ adapter.

mod connection;
mod publisher;
mod source;

pub use connection::RabbitConnector;
pub use publisher::RabbitPublisher;
pub use source::RabbitSource;
