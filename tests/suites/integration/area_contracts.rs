//! Tests of event formats, schemas, the test harness and the repository's conventions.

#[macro_use]
extern crate outbox_test_macros;

mod event;
mod released;
mod repo;
mod schema;
mod testing;
