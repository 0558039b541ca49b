//! Tests of the whole pipeline: writers, relays and consumers.

mod chain;
mod failover;
mod invariants;
mod pooler;
mod reference;
mod state_machine;
mod trace;
