//! Tests of the admin API, the command line and the dashboard.

#[macro_use]
extern crate outbox_test_macros;

mod admin;
mod cli;
mod dashboard;
