//! Real brokers, with servers of the test's own: the conformance suite, and what is particular to each.

pub mod adapters;
mod cloudevents_sdk;
mod conformance;
mod foreign_messages;
mod handover;
mod http;
mod kafka;
mod killed;
mod program;
mod propagation;
mod rabbitmq;
mod rebalance;
mod redis;
mod settings;
mod upcasting;
