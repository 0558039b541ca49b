//! Tests of the database transport and projections.

#[macro_use]
extern crate outbox_test_macros;

mod bus;
mod projection;
