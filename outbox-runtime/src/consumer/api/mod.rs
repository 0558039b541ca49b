//! Builds, starts and stops a consumer. Start with `builder`.

pub(crate) mod builder;
pub(crate) mod control;
pub mod kind;
pub(crate) mod settings;
mod validation;
