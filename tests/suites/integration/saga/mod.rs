//! Sagas. Most tests use the saga of `examples/checkout`.

mod buffer;
mod definition;
pub mod fixture;
mod operations;
pub mod prepaid;
mod replies;
mod runtime;
mod transitions;
mod waits;
