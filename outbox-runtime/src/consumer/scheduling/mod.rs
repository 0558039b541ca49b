//! The loop of a turn, which decides which work runs next. Start with `state`.
//!
//! `state` and its parts (`scheduler`, `unhandled`, `throttle` and `permits`) perform no I/O. The `driver`
//! runs its commands through `intake`, `jobs`, `poller` and `filtering`.

pub(crate) mod driver;
pub(crate) mod filtering;
pub(crate) mod intake;
pub(crate) mod jobs;
pub(crate) mod lag;
pub(crate) mod permits;
pub(crate) mod poller;
pub(crate) mod reader;
pub(crate) mod scheduler;
pub(crate) mod state;
pub(crate) mod throttle;
pub(crate) mod unhandled;
