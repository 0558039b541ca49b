//! Event types with `#[event(local)]`.
#![allow(unreachable_pub, clippy::unwrap_used)]

#[macro_use]
extern crate outbox_test_macros;

mod consuming;
mod fixture;
mod publishing;
