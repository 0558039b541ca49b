//! The RabbitMQ adapter.

mod connection;
mod identity;
mod publisher;
mod queues;
mod source;
mod transport;

pub use connection::RabbitConnector;
pub use publisher::RabbitPublisher;
pub use source::RabbitSource;
pub use transport::RabbitTransport;
