//! Tests of live streams, jobs and handlers for giving up.

#[macro_use]
extern crate outbox_test_macros;

mod give_up;
mod jobs;
mod live;
