//! Projections, and how both kinds of consumer treat the events that precede them.

mod atomic;
mod batches;
mod catch_up;
mod completeness;
mod erased;
mod halting;
mod history;
mod index;
mod instances;
pub mod journal;
mod obstacles;
mod pricing;
mod progress;
mod rebuild;
mod reconnecting;
pub mod repairs;
mod replacing;
mod requests;
mod retention;
mod rollback;
mod starts;
mod switching;
mod tables;
mod time_limits;
mod unrelated;
mod versions;
