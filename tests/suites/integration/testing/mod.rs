//! The utilities for testing applications.

pub mod fixture;

mod aggregate_reads;
mod clock;
mod contracts;
mod delivery;
mod deployments;
mod effects;
mod exploration;
mod fanout;
mod map;
mod mistakes;
mod problems;
mod rebuilds;
mod reset;
mod versions;
