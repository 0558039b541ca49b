//! Tests of the consumer.

#[macro_use]
extern crate outbox_test_macros;

mod consumer;
