//! Tests of the relay, timers, replay and retention.

#[macro_use]
extern crate outbox_test_macros;

mod drill;
mod notify;
mod recurring;
mod relay;
mod replay;
mod retention;
mod timers;
