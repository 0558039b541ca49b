//! Tests of the broker adapters, and the crash tests.

#[macro_use]
extern crate outbox_test_macros;

mod brokers;
mod crash;
