//! The turns that an instance takes. `step` decides, and `turns` executes.

pub(crate) mod atomic;
pub(crate) mod beginning;
mod preflight;
pub(crate) mod rebuild;
mod record_poll;
pub(crate) mod step;
pub(crate) mod switching;
pub(crate) mod turns;
