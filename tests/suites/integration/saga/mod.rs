//! Sagas. Most tests use the saga of `examples/checkout`.

mod definition;
pub mod fixture;
mod operations;
mod replies;
mod runtime;
mod transitions;
