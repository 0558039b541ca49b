//! Recurring events: timers that store their successor when they fire.
//!
//! A schedule is a function, so only a process that declares it can fire its timer.

mod runner;
mod schedule;

pub(crate) use runner::{Declaration, Failure, Runner};
pub(crate) use schedule::Schedule;
pub use schedule::{Missed, Recurring};
