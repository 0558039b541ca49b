//! Real brokers, with servers of the test's own: the conformance suite, and what is particular to each.

mod conformance;
mod foreign;
mod handover;
mod http;
mod kafka;
mod killed;
mod old;
pub mod pair;
mod program;
mod rebalance;
mod redis;
mod replicated;
mod sdk;
mod settings;
mod traced;
