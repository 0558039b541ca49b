//! Broker adapters and the code they share.

#[cfg(any(feature = "kafka", feature = "nats", feature = "rabbitmq", feature = "redis"))]
mod decode;
#[cfg(feature = "_broker")]
mod destination;
mod error;
#[cfg(any(feature = "kafka", feature = "nats", feature = "rabbitmq", feature = "redis"))]
mod group;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "kafka")]
mod kafka;
mod local;
#[cfg(feature = "nats")]
mod nats;
mod partition;
#[cfg(any(feature = "http", feature = "nats"))]
mod percent;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "redis")]
mod redis;
#[cfg(any(feature = "kafka", feature = "nats", feature = "rabbitmq", feature = "redis"))]
mod resumable;
mod tls;

#[cfg(feature = "kafka")]
pub use self::kafka::{KafkaPublisher, KafkaSource};
#[cfg(feature = "nats")]
pub use self::nats::{NatsPublisher, NatsSource, connect_nats};
#[cfg(feature = "rabbitmq")]
pub use self::rabbitmq::{RabbitConnector, RabbitPublisher, RabbitSource};
#[cfg(feature = "redis")]
pub use self::redis::{RedisPublisher, RedisSource};
pub use error::BrokerError;
#[cfg(feature = "http")]
pub use http::HttpPublisher;
pub use local::{LocalBus, LocalBusError, LocalSource};
pub use partition::{PARTITIONS, partition_of};
pub use tls::TlsConfig;
