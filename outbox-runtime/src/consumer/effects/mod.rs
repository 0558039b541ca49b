//! External calls that cannot be part of a transaction, such as payments and emails.
//!
//! When an event with effects is ready to be applied, its transaction is rolled back. The effects then run without any
//! locks, and a second transaction applies the event with their outcome. Each call is journaled before and after it
//! is made, so that a recorded success is not repeated after a crash.

mod context;
mod step;

pub(super) use context::EffectContext;
pub use step::{Effects, MAX_EFFECT_RESPONSE};

pub use super::base::{
    effect_error::{CallError, EffectError},
    outcome::EffectOutcome,
};
