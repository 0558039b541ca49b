//! Projections, and how both kinds of consumer treat the events that precede them.

pub mod fixture;

mod catch_up;
mod completeness;
mod history;
mod instances;
mod journal;
mod pricing;
mod progress;
mod rebuild;
mod repairs;
mod starts;
mod stopping;
mod tables;
