//! Publishers and sources that connect [`outbox_runtime`] to message brokers and webhooks.
//!
//! # Feature flags
//!
//! No feature is enabled by default. Select the database with the features of `outbox-runtime`.
//!
//! | Feature | Enables |
//! | --- | --- |
//! | `kafka`, `nats`, `rabbitmq`, `redis` | That broker's transport, publisher, source and re-exported client |
//! | `aws` | A transport, publisher and source for Amazon SNS and SQS, including TLS |
//! | `http` | A webhook publisher |
//! | `kafka-tls`, `redis-tls` | That broker with [TLS](TlsConfig), which `nats`, `rabbitmq` and `http` include |

#![cfg_attr(docsrs, feature(doc_cfg), doc(auto_cfg(hide(feature, values("_source", "_tls")))))]

#[cfg(any(feature = "_source", feature = "http"))]
mod address;
#[cfg(feature = "_source")]
mod attribute;
#[cfg(feature = "aws")]
mod aws;
mod error;
#[cfg(any(feature = "_source", feature = "aws"))]
mod group;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "kafka")]
mod kafka;
#[cfg(feature = "nats")]
mod nats;
mod partition;
#[cfg(any(feature = "http", feature = "nats"))]
mod percent;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "redis")]
mod redis_streams;
#[cfg(any(feature = "_source", feature = "aws"))]
mod resumable;
mod tls;
#[cfg(any(feature = "_source", feature = "aws", feature = "http"))]
mod trace;

// Dependencies that appear in the public API, re-exported so that users get matching versions.
#[cfg(feature = "nats")]
pub use async_nats;
#[cfg(feature = "aws")]
pub use aws_config;
#[cfg(feature = "rabbitmq")]
pub use lapin;
#[cfg(feature = "kafka")]
pub use rdkafka;
#[cfg(feature = "redis")]
pub use redis;

#[cfg(feature = "aws")]
pub use aws::{AwsPublisher, AwsTransport, SqsSource, aws_config_loader};
pub use error::BrokerError;
#[cfg(feature = "http")]
pub use http::HttpPublisher;
#[cfg(feature = "kafka")]
pub use kafka::{KafkaPublisher, KafkaSource, KafkaTransport};
#[cfg(feature = "nats")]
pub use nats::{NatsPublisher, NatsSource, NatsTransport, connect_nats};
pub use partition::{PARTITIONS, partition_of};
#[cfg(feature = "rabbitmq")]
pub use rabbitmq::{RabbitConnector, RabbitPublisher, RabbitSource, RabbitTransport};
#[cfg(feature = "redis")]
pub use redis_streams::{RedisConnector, RedisPublisher, RedisSource, RedisTransport};
pub use tls::TlsConfig;
