//! Tests of change events and secret fields. Both are local, which would prevent other areas from enabling Debezium.

#[macro_use]
extern crate outbox_test_macros;

mod changes;
mod secrets;
