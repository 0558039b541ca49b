//! Tests of the database transport and projections.

#[macro_use]
extern crate outbox_test_macros;

mod database_transport;
mod projection;
