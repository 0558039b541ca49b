//! Projections, and how both kinds of consumer treat the events that precede them.

pub mod fixture;

mod catch_up;
mod completeness;
mod instances;
mod rebuild;
mod starts;
