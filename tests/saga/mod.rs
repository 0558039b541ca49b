//! Sagas. Most tests use the saga of `examples/checkout`.

mod definition;
pub mod fixture;
mod operations;
mod runtime;
mod transitions;
