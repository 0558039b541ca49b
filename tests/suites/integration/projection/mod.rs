//! Projections, and how both kinds of consumer treat the events that precede them.

mod catch_up;
mod completeness;
mod halting;
mod history;
mod index;
mod instances;
pub mod journal;
mod pricing;
mod progress;
mod rebuild;
pub mod repairs;
mod replacing;
mod requests;
mod rollback;
mod starts;
mod switching;
mod tables;
mod versions;
