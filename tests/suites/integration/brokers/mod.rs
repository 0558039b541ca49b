//! Tests against real brokers: the conformance suite and broker-specific behaviour.

pub mod adapters;
mod cloudevents_sdk;
mod compression;
mod conformance;
mod cross_language;
mod debezium;
mod exit;
mod foreign_events;
mod foreign_messages;
mod groups;
mod handover;
mod http;
mod identity;
mod kafka;
mod kafka_cluster;
mod kafka_errors;
mod killed;
mod lag;
mod pause;
mod program;
mod propagation;
mod rabbitmq;
mod readiness;
mod rebalance;
mod redis;
mod redis_clusters;
mod settings;
mod sharing;
mod standalone;
mod tls;
mod trimming;
mod upcasting;

/// Describes a consumer with the default order policy.
fn reordering(name: &str) -> outbox_runtime::transport::ConsumerInfo {
    let mut consumer = outbox_runtime::transport::ConsumerInfo::new(name);
    consumer.allows_reordering = true;
    consumer
}
