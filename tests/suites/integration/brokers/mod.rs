//! Tests against real brokers: the conformance suite and broker-specific behaviour.

pub mod adapters;
mod cloudevents_sdk;
mod compression;
mod conformance;
mod cross_language;
mod debezium;
mod exit;
mod fanout;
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
mod projection;
mod propagation;
mod rabbitmq;
mod readiness;
mod rebalance;
mod redis;
mod redis_clusters;
pub mod server;
mod settings;
mod sharing;
mod standalone;
mod start;
mod tls;
mod trace_headers;
mod trimming;
mod upcasting;

use outbox_runtime::{Consumer, consumer::ConsumerBuilder, transport::StartFrom};

/// Returns a consumer that also processes the events published before it connects.
fn from_beginning(db: sea_orm::DatabaseConnection, name: &str) -> ConsumerBuilder {
    Consumer::builder(db, name).start_from(StartFrom::Beginning)
}

/// Describes an ordered consumer.
fn reordering(name: &str) -> outbox_runtime::transport::ConsumerInfo {
    let mut consumer = outbox_runtime::transport::ConsumerInfo::new(name);
    consumer.allows_reordering = true;
    consumer
}
