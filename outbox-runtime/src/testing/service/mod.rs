//! Runs an application's services step by step, under a test's clock. Start with `engine`.
//!
//! A test should run production code, but background loops depend on real time. These include the relay, the feed's
//! reader and `consumer/scheduling`. `TestService` replaces the loops with a schedule that a seed determines. Startup,
//! the role of each turn, the feed, catch-ups, deliveries, timers and saga deadlines are production code.
//!
//! ```text
//! exploration ──▶ handle ──▶ engine ──▶ outbox    the feed and a simulated broker; timers
//!                                       worker    one consumer's queue ──▶ stepper ──▶ lifecycle, processor
//!                                       schedule  the choices of a seed
//!                                       recorder  the transcript, and endless chains
//! ```

mod chains;
mod checks;
pub(super) mod database;
mod deployment;
mod documents;
mod engine;
mod erasure;
pub(super) mod error;
pub(super) mod exploration;
pub(super) mod handle;
mod outbox;
mod pool_check;
pub(super) mod problem;
mod queue;
mod rebuild;
mod recorder;
mod schedule;
mod seeds;
mod snapshot;
pub(super) mod transcript;
mod worker;
