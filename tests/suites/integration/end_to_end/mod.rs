//! Tests of the whole pipeline: writers, relays and consumers.

mod chain;
mod connection_limit;
mod failover;
mod headers;
mod invariants;
mod journal_pipeline;
mod journal_reference;
mod memory_broker;
mod pipeline;
mod pooler;
mod reference;
mod service;
mod shards;
mod state_machine;
pub mod stream;
mod trace;
