//! Sagas. Most tests use the saga of `examples/checkout`.

mod buffer;
mod definition;
mod operations;
mod replies;
mod runtime;
mod transitions;
mod waits;
