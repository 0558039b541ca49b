//! The whole line: writers, relays, consumers, with everything that may happen between them.

mod chain;
mod invariants;
mod pooler;
mod reference;
mod state_machine;
mod trace;
