//! A relay's state and transitions. Models `outbox-runtime/src/relay`.

mod completions;
mod holds;
mod leases;
mod memory;
mod publish;
mod scanner;

pub(crate) use holds::Operation;
pub(crate) use memory::{Admission, AggregateQueue, OwnedLane, Relay, Renewal};
