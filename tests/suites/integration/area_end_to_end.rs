//! Tests of features in combination, sagas and telemetry.

#[macro_use]
extern crate outbox_test_macros;

mod end_to_end;
mod recipes;
mod saga;
mod telemetry;
