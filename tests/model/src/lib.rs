//! An exhaustively checked model of the relay protocol: lanes, leases, fences, holds and completion.
//!
//! The model has two relays, one lane, two aggregates, a writer, a broker and a database whose clock expires leases.
//! Other lanes only matter because they can put a relay above its share. Comments name the corresponding functions of
//! `outbox-runtime`. See this package's `README.md` for the invariants and limitations.

mod check;
mod config;
mod events;
mod invariant;
mod mutation;
mod normalize;
mod pair;
mod progress;
mod protocol;
mod relay;
mod state;
mod step;
mod store;
mod trace;

pub use check::{Counterexample, Outcome, check};
pub use config::Config;
pub use invariant::Invariant;
pub use mutation::Mutation;
