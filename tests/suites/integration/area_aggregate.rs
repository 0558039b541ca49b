//! Tests of aggregates, and of the tables that store their events.

#[macro_use]
extern crate outbox_test_macros;

mod aggregate;
mod store;
